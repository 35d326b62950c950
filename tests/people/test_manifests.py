"""Tests for manifests as spreadsheets and databases write them: each is read correctly or rejected with a reason.

A manifest lists people and their photos. `read_manifest` returns the usable rows and the rejected ones, and also
accepts a folder with one subfolder per person.
"""

from __future__ import annotations

import datetime
import json
import os
import re
import unicodedata
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from magicid import recipe
from magicid.errors import IdentityError, ManifestError
from magicid.people import manifests
from magicid.people.identities import check_identity
from magicid.people.lists import limits
from magicid.people.manifests import ManifestRow, fingerprint, read_manifest
from magicid.schema import Rejected


def rows_of(folder: Path, name: str, data: bytes | str) -> list[ManifestRow]:
    """Write a manifest and return its rows, asserting that none is rejected."""
    (folder / name).write_bytes(data if isinstance(data, bytes) else data.encode())
    rows, rejected = read_manifest(str(folder / name))
    assert rejected == []
    return rows


def test_a_folder_of_parquet_parts_is_one_manifest(tmp_path: Path) -> None:
    folder = tmp_path / "people.parquet"
    folder.mkdir()
    (folder / "_SUCCESS").touch()
    for number, name in enumerate(("ada", "bob")):
        pq.write_table(pa.table({"id": [name], "photos": ["1.png"]}), folder / f"part-{number}.parquet")
    rows, rejected = read_manifest(str(folder))
    assert rejected == []
    assert [row.id for row in rows] == ["ada", "bob"]
    before = fingerprint(str(folder))
    pq.write_table(pa.table({"id": ["eve"], "photos": ["1.png"]}), folder / "part-2.parquet")
    assert fingerprint(str(folder)) != before


def test_an_ambiguous_semicolon_in_captions_is_rejected(tmp_path: Path) -> None:
    def read(captions: str, photos: str = "1.png;2.png") -> tuple[list[ManifestRow], list[Rejected]]:
        (tmp_path / "people.csv").write_text(f'id,photos,captions\nada,{photos},"{captions}"\n')
        return read_manifest(str(tmp_path / "people.csv"))

    for captions in ("a woman; she smiles", "a {class_word} at sea; asleep", "a woman at sea;a woman\nin the snow"):
        rows, (rejected,) = read(captions)
        assert (rows, rejected.problem) == (
            [],
            f"people.csv row 1: captions {captions!r} may be 2 captions, or have a ';' within one",
        )
    for captions in ("a woman at sea; a woman at home", "a woman at sea;at home", "in the snow; at sea", "a woman; "):
        assert read(captions)[0][0].captions == [part.strip() for part in captions.split(";")]
    assert read("a woman; she smiles\nat home")[0][0].captions == ["a woman; she smiles", "at home"]
    assert read("a woman; she smiles", "1.png")[0][0].captions == ["a woman; she smiles"]


def test_folders_of_a_partitioned_table_are_columns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for name, owner in (("ada", "Studio%20A"), ("bob", "b")):
        part = tmp_path / "people" / f"owner={owner}" / "part.parquet"
        part.parent.mkdir(parents=True)
        pq.write_table(pa.table({"id": [name], "photos": [f"{name}/1.png"]}), part)
    rows, rejected = read_manifest(str(tmp_path / "people"))
    expected = [("ada", "Studio A", f"{tmp_path}/people/ada/1.png"), ("bob", "b", f"{tmp_path}/people/bob/1.png")]
    assert [(row.id, row.owner, *row.photos) for row in rows] == expected
    assert (rejected, caplog.messages) == ([], [])


def test_file_names_may_contain_commas_and_urls_may_be_long(tmp_path: Path) -> None:
    signed = [f"https://bucket.example/{n}.jpg?X-Amz-Signature={'a' * 2000}" for n in range(120)]
    photos = {"Miller, Ann 1.jpg, Miller, Ann 2.jpg": 2, ";".join(signed): 120, ", ".join(signed): 120}
    for cell, count in photos.items():
        (row,) = rows_of(tmp_path, "people.csv", f'id,photos\nada,"{cell}"\n')
        assert len(row.photos) == count
    assert row.photos == signed


def test_pasted_paths_are_normalised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ann")
    cells = ["'ada/1.png'", "~/2.png", "file:///data/my%20photos/3.png", " ada\\4.png ", "s3://bucket/a b.png"]
    (row,) = rows_of(tmp_path, "people.jsonl", json.dumps({"id": "ada", "photos": cells}))
    assert row.photos == [
        f"{tmp_path}/ada/1.png",
        "/home/ann/2.png",
        "/data/my photos/3.png",
        f"{tmp_path}/ada/4.png",
        "s3://bucket/a b.png",
    ]
    for path in ("C:\\Photos\\1.png", "file:///C:/Photos/1.png", "\\\\server\\photos\\1.png"):
        (tmp_path / "people.jsonl").write_text(json.dumps({"id": "ada", "photos": [path]}))
        _, (rejected,) = read_manifest(str(tmp_path / "people.jsonl"))
        assert "is a Windows path" in rejected.problem


def test_airtable_attachments_resolve_to_their_urls(tmp_path: Path) -> None:
    urls = [f"https://files.example/{number}/a%20b.png" for number in (1, 2)]
    attached = [f"Ann, {number} (copy).png ({url})" for number, url in enumerate(urls)]
    for cell in (",".join(attached), "; ".join(attached), "\n".join(attached)):
        (row,) = rows_of(tmp_path, "people.csv", f'id,photos\nada,"{cell}"\n')
        assert row.photos == urls


def test_paths_are_found_as_browsers_and_pages_write_them(tmp_path: Path) -> None:
    target = tmp_path / "Ada L" / "Zoë 1.png"
    touch(target.parent, target.name, "50%20.png")
    cells = ("Ada%20L/Zo%C3%AB%201.png", "\u202aAda L/Zoë 1.png", "Ada L/Zoë\xa01\u200b.png", "Ada L/50%20.png")
    (row,) = rows_of(tmp_path, "people.csv", f"id,photos\nada,{';'.join(cells)}\n")
    assert row.photos == [*[str(target)] * 3, f"{target.parent}/50%20.png"]
    ada, bob = rows_of(tmp_path, "people.csv", "id,photos\nada,Ada%20L/\nbob,~root/1.png\n")
    assert set(ada.photos) == {str(target), f"{target.parent}/50%20.png"}
    assert bob.photos == [f"{tmp_path}/~root/1.png"]
    (tmp_path / "people.csv").write_text("id,photos\nada,\u202aC:\\photos\\1.png\n")
    assert "is a Windows path" in read_manifest(str(tmp_path / "people.csv"))[1][0].problem


def test_dates_are_read_as_people_write_them(tmp_path: Path) -> None:
    spellings = """2027-03-05|2027/03/05|2027/3/5|05.03.2027|5.3.27|5 Mar 2027|5-Mar-27|March 5th, 2027|5. März 2027
        Fri, 5 March 2027|5 de marzo de 2027|2027年3月5日|46451|46451.0|2027/03/05 12:00 AM|2027-03-05T01:00+01:00"""
    for text in (spelling.strip() for spelling in re.split("[|\n]", spellings)):
        (row,) = rows_of(tmp_path, "people.csv", f'id,photos,deadline\nada,1.png,"{text}"\n')
        assert row.deadline == datetime.datetime(2027, 3, 5, tzinfo=datetime.UTC).timestamp(), text
    (late,) = rows_of(tmp_path, "people.jsonl", '{"id": "ada", "photos": ["1.png"], "deadline": 46451.75}')
    assert late.deadline == datetime.datetime(2027, 3, 5, 18, tzinfo=datetime.UTC).timestamp()


@pytest.mark.parametrize(("on_disk", "in_list"), [("NFC", "NFD"), ("NFD", "NFC")])
def test_file_names_match_across_unicode_normal_forms(tmp_path: Path, on_disk: str, in_list: str) -> None:
    def spelled(name: str) -> str:
        return unicodedata.normalize(in_list, name)  # type: ignore[arg-type]

    target = tmp_path / unicodedata.normalize(on_disk, "Müller/Zoë 8.55\u202fPM.png")  # type: ignore[arg-type]
    touch(target.parent, target.name)
    (row,) = rows_of(tmp_path, "people.csv", f"id,photos\nada,{spelled('Müller/Zoë 8.55 PM.png')}\n")
    assert row.photos == [str(target)]
    (target.parent / spelled("Zoë 8.55 PM.txt")).write_text("at sea")
    (row,) = rows_of(tmp_path, "people.csv", f"id,photos\nada,{spelled('Müller/')}\n")
    assert (row.photos, row.captions) == ([str(target)], ["at sea"])


def test_a_file_name_in_the_wrong_case_is_reported(tmp_path: Path) -> None:
    touch(tmp_path, "IMG_1.JPG")
    row = ManifestRow("ada", [f"{tmp_path}/img_1.jpg"])
    with pytest.raises(IdentityError, match=r"img_1\.jpg does not exist, but IMG_1\.JPG does"):
        check_identity(row, recipe.load("face-world"), None, None, str(tmp_path / "run"))  # type: ignore[arg-type]


def test_oversized_cells_are_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    good = {"id": "ada", "photos": ["1.png"]}
    long = {
        "owner": "x" * 1001,
        "consent": "x" * 1001,
        "photos": ["x" * 20_000],
        "overrides": {"sft.prompt": "x" * 10_001},
    }
    for column, value in {**long, "photos ": ["1.png"] * 10_001}.items():
        (tmp_path / "people.jsonl").write_text(json.dumps({**good, column.strip(): value}))
        _, (rejected,) = read_manifest(str(tmp_path / "people.jsonl"))
        assert "more than" in rejected.problem
        assert len(rejected.problem) < 300


def test_too_many_rows_are_rejected_before_parsing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MOST_ROWS", 3)
    people = [{"id": f"p{number}", "photos": ["1.png"], "captions": ["a\nb"]} for number in range(40)]

    def write(count: int) -> None:
        (tmp_path / "people.csv").write_text(
            "id,photos,captions\n" + "".join(f'{row["id"]},1.png,"a\nb"\n' for row in people[:count])
        )
        (tmp_path / "people.jsonl").write_text("".join(json.dumps(row) + "\n" for row in people[:count]))
        pq.write_table(pa.Table.from_pylist(people[:count]), tmp_path / "people.parquet")

    for name in ("people.csv", "people.jsonl", "people.parquet"):
        write(3)
        assert len(read_manifest(str(tmp_path / name))[0]) == 3
        write(4)
        with pytest.raises(ManifestError, match="more than 3 rows"):
            read_manifest(str(tmp_path / name))
        write(40)
        with monkeypatch.context() as patched:
            patched.setattr(manifests, "read_row", lambda *_: pytest.fail("a row was read"))
            with pytest.raises(ManifestError, match="more than 3 rows"):
                read_manifest(str(tmp_path / name))


# ---- folders -----------------------------------------------------------------------------------------------------


def touch(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()


def test_every_folder_is_either_read_or_rejected(tmp_path: Path) -> None:
    target = tmp_path / "people"
    touch(target, "ada/1.jfif", "bob/1.HEIC", "chidi/1", "dana/1.CR2", "dana/2.CR2", "ada/.checkpoints/1.png")
    touch(target, "ada/@eaDir/1.jfif/small.jpg", "__MACOSX/ada/1.png")
    touch(tmp_path, "elsewhere/1.png")
    (target / "eve").symlink_to(tmp_path / "elsewhere")
    (target / "ada" / "up").symlink_to(target)
    (target / "fay").mkdir()
    (target / "gil").symlink_to(tmp_path / "nowhere")
    rows, rejected = read_manifest(str(target))
    assert {row.id: [os.path.basename(photo) for photo in row.photos] for row in rows} == {
        "ada": ["1.jfif"],
        "bob": ["1.HEIC"],
        "chidi": ["1"],
        "eve": ["1.png"],
    }
    dana, fay, gil = rejected
    assert (dana.name, fay.name, gil.name) == ("dana", "fay", "gil")
    assert "people/dana has no photo in a supported format; it holds 2 .cr2" in dana.problem
    assert "export the photo" in dana.action


def test_a_text_beside_a_photo_is_its_caption(tmp_path: Path) -> None:
    touch(tmp_path, "ada/1.png", "ada/2.png", "ada/notes.txt", "bob/1.png", "bob/notes.txt")
    (tmp_path / "ada" / "2.txt").write_text("a {class_word} in the snow,\nsmiling\n")
    (ada, bob), _ = read_manifest(str(tmp_path))
    assert (ada.captions, bob.captions) == (["", "a {class_word} in the snow, smiling"], [])
    (tmp_path / "ada" / "1.txt").write_bytes("женщина".encode("cp1251"))
    (remaining,), (rejected,) = read_manifest(str(tmp_path))
    assert (remaining.id, rejected.name) == ("bob", "ada")
    assert "ada/1.txt is not UTF-8 text" in rejected.problem


@pytest.mark.parametrize(
    "files",
    [
        {"ada/1.caption": "at sea", "ada/2.caption": "at home"},
        {"ada/1.png.txt": "at sea", "ada/2.png.txt": "at home"},
        {"ada/1.json": '{"caption": "at sea"}', "ada/2.json": '{"prompt": "at home"}'},
        {"ada/metadata.csv": "file_name,text\n1.png,at sea\n2.png,at home\n"},
        {"ada/metadata.jsonl": '{"file_name": "1.png", "text": "at sea"}\n{"file_name": "2.png", "text": "at home"}\n'},
        {"metadata.json": '[{},{"file_name":"ada/1.png","text":"at sea"},{"file_name":"ada/2.png","text":"at home"}]'},
        {"metadata.csv": "file_name,caption\nada/1.png,at sea\nada/2.png,at home\n"},
        {"metadata.csv": "file_name;text\nada/1.png;at sea\nada/2.png;at home\n"},
        {"metadata.csv": "file_name,captions,width\n./ada/1.PNG,at sea,9\nada\\2.png,at home,9\n"},
    ],
)
def test_captions_are_read_in_the_layouts_of_other_trainers(
    tmp_path: Path, files: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    touch(tmp_path, "ada/1.png", "ada/2.png", "bob/1.png")
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    (ada, bob), rejected = read_manifest(str(tmp_path))
    assert (ada.captions, bob.captions, rejected, caplog.messages) == (["at sea", "at home"], [], [], [])


def test_unmatched_captions_are_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    touch(tmp_path, "ada/1.png", "bob/1.png")
    (tmp_path / "ada" / "1.json").write_text('{"title": "1.png"}')
    (tmp_path / "bob" / "metadata.csv").write_text("photo,caption\n1.png,at sea\n")
    (tmp_path / "metadata.csv").write_text("file_name,text\nada/2.png,at sea\n")
    rows, rejected = read_manifest(str(tmp_path))
    assert ([row.captions for row in rows], rejected) == ([[""], []], [])
    unmatched, ada, bob = caplog.messages
    assert unmatched == f"1 captions match no photo, such as the one for {tmp_path}/ada/2.png"
    assert ada == f"{tmp_path}/ada/1.json is ignored: it has none of the keys caption, text, prompt"
    assert bob.startswith(f"{tmp_path}/bob/metadata.csv has no column 'file_name' — it has 'photo', 'caption'")


def test_icloud_placeholders_are_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    touch(tmp_path, "ada/1.png", "ada/.2.heic.icloud", "bob/.1.heic.icloud", "bob/.2.heic.icloud")
    (ada,), (bob,) = read_manifest(str(tmp_path))
    assert ada.photos == [f"{tmp_path}/ada/1.png"]
    assert "ada: 1 photos are iCloud placeholders and are not used; download them" in caplog.text
    assert bob.problem.endswith("/bob has no photo: 2 photos are iCloud placeholders")
    row = ManifestRow("bob", [f"{tmp_path}/bob/1.heic"])
    with pytest.raises(IdentityError, match=r"bob/1\.heic is only an iCloud placeholder"):
        check_identity(row, recipe.load("face-world"), None, None, str(tmp_path / "run"))  # type: ignore[arg-type]


def test_a_row_may_name_a_folder_of_photos(tmp_path: Path) -> None:
    touch(tmp_path, "in/ada/1.png", "in/ada/2.png", "in/ada/.hidden.png", "in/bob/notes.pdf", "in/cy")
    touch(tmp_path, "in/ada/@eaDir/1.png/small.png", "in/ada/.Trash/3.png")
    (tmp_path / "in" / "ada" / "2.txt").write_text("a {class_word} at sea")
    (tmp_path / "people.csv").write_text("id,photos,consent\nada,in/ada,form-1\nbob,in/bob/,form-2\ncy,in/cy,form-3\n")
    (ada, cy), (bob,) = read_manifest(str(tmp_path / "people.csv"))
    assert ada.photos == [f"{tmp_path}/in/ada/1.png", f"{tmp_path}/in/ada/2.png"]
    assert (ada.captions, ada.consent) == (["", "a {class_word} at sea"], "form-1")
    assert cy.photos == [f"{tmp_path}/in/cy"]

    assert (bob.name, bob.problem) == (
        "bob",
        f"people.csv row 2: {tmp_path}/in/bob/ has no photo in a supported format",
    )


def test_a_manifest_beside_the_folders_is_read(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    touch(tmp_path, "ada/1.png", "bob/1.png")
    (tmp_path / "budget.csv").write_text("item,price\nlight,3\n")
    (tmp_path / "customers.csv").write_text("id,photos,consent\nada,ada/1.png,form-1\n")
    assert read_manifest(str(tmp_path)) == ([ManifestRow("ada", [f"{tmp_path}/ada/1.png"], consent="form-1")], [])
    assert any("budget.csv is ignored" in message for message in caplog.messages)
    assert any("lists no photo from these folders: bob" in message for message in caplog.messages)
    (tmp_path / "more.csv").write_text("id,photos\nbob,bob/1.png\n")
    with pytest.raises(ManifestError, match=r"several manifests: customers\.csv, more\.csv"):
        read_manifest(str(tmp_path))
    (tmp_path / "manifest.jsonl").write_text('{"id": "bob", "photos": ["bob/1.png"]}')
    assert [row.id for row in read_manifest(str(tmp_path))[0]] == ["bob"]
    assert any(
        "manifest.jsonl and ignoring budget.csv, customers.csv, more.csv" in message for message in caplog.messages
    )


def test_videos_in_a_persons_folder_are_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "people" / "ada").mkdir(parents=True)
    for name in ("1.png", "talks.MOV", "walks.mp4"):
        (tmp_path / "people" / "ada" / name).touch()
    (tmp_path / "people.csv").write_text("id,photos\nada,people/ada/\n")
    for location in ("people", "people.csv"):
        caplog.clear()
        (row,), _ = read_manifest(str(tmp_path / location))
        assert len(row.photos) == 1
        assert caplog.text.count("videos are not used for training (talks.MOV, walks.mp4)") == 1
