"""Tests for uploading a manifest into a run: completely, only once, and without denied or deleted people.

`write(folder, ada="yes")` writes a manifest with these ids and consent cells. Each person has three photos: a file that
contains their id, `both.png`, which contains "both", and a URL. Each also has captions and an override of `sft.steps`.
`send` stores the manifest as `sent.jsonl` and the local photos in `sent/<id>/`.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from magicid import storage
from magicid.errors import ManifestError, StorageError
from magicid.operations.deletion import sweep
from magicid.operations.deletion.proof import scan
from magicid.people import sending
from magicid.people.manifests import read_manifest
from magicid.people.privacy import permission
from magicid.recipe import Identities
from magicid.runs.tombstones import id_hash
from tests.people.manifest_files import write

LIMITS = Identities()


@pytest.mark.parametrize("scheme", ["", "memory://"])
def test_the_uploaded_manifest_matches_the_original(scheme: str, tmp_path: Path) -> None:
    people = write(tmp_path, ada="form-1", bo="form-2")
    run = f"{scheme}{tmp_path}/run"
    sent = sending.send(people, run, LIMITS)
    assert (sent.people, sent.photos, sent.rejected, sent.missing) == (2, 4, [], [])
    (ada, bo), _ = read_manifest(sent.location)
    assert [storage.read_bytes(photo) for photo in (*ada.photos[:2], *bo.photos[:2])] == [
        b"ada",
        b"both",
        b"bo",
        b"both",
    ]
    assert ada.photos[2] == "https://example.org/3.png"
    assert (ada.consent, ada.captions, ada.overrides) == ("form-1", ["a", "b", ""], {"sft.steps": "5"})


def test_unchanged_files_are_not_uploaded_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    people = write(tmp_path, ada="form-1", bo="form-2")
    run = str(tmp_path / "run")
    written = []
    write_bytes = storage.write_bytes
    monkeypatch.setattr(storage, "write_bytes", lambda path, data: written.append(path) or write_bytes(path, data))
    for expected in (6, 0):  # four photos, the manifest and the first grants
        sending.send(people, run, LIMITS)
        assert len(written) == expected
        written.clear()
    (tmp_path / "ada" / "both.png").write_text("another")
    sending.send(people, run, LIMITS)
    assert len(written) == 2, "the photo that changed, and the manifest that names it"


def test_photos_of_people_without_consent_are_not_uploaded(tmp_path: Path) -> None:
    people = write(tmp_path, ada="no", bo="", cy="yes")
    run = str(tmp_path / "run")
    rows, _ = read_manifest(sending.send(people, run, LIMITS).location)
    assert [(row.id, row.consent) for row in rows] == [("ada", "no"), ("bo", None), ("cy", "yes")], (
        "the job will reject them"
    )
    assert [folder.name for folder in (tmp_path / "run" / "sent").iterdir()] == ["cy"]
    sending.send(people, run, Identities(require_consent=False))
    assert sorted(folder.name for folder in (tmp_path / "run" / "sent").iterdir()) == ["bo", "cy"]


def test_a_deleted_person_is_removed_and_not_uploaded_again(tmp_path: Path) -> None:
    people = write(tmp_path, ada="yes", bo="yes")
    run = str(tmp_path / "run")
    location = sending.send(people, run, LIMITS).location
    assert {"sent/ada", "sent.jsonl: 1 rows"} <= set(sweep.delete(run, "ada"))
    assert scan(run, "ada", set()).found == []
    sending.send(people, run, LIMITS)
    assert scan(run, "ada", set()).found == []
    (bo,), _ = read_manifest(location)
    assert [storage.exists(photo) for photo in bo.photos[:2]] == [True, True]


def test_deletion_removes_only_the_persons_own_row(tmp_path: Path) -> None:
    rows = [
        {"id": "12", "photos": ["https://example.org/a.jpg"], "consent": "yes"},
        {"id": "7", "photos": ["https://example.org/8/12.jpg"], "consent": "forms/12.pdf"},
    ]
    (tmp_path / "people.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    run = str(tmp_path / "run")
    location = sending.send(str(tmp_path / "people.jsonl"), run, LIMITS).location
    assert sweep.find_runs(run) == [run], "before any job has started"
    sweep.delete(run, "12")
    assert [row.id for row in read_manifest(location)[0]] == ["7"]
    assert scan(run, "12", set()).found == []


def test_replaced_photos_are_removed_and_missing_photos_and_people_are_reported(tmp_path: Path) -> None:
    people = write(tmp_path, ada="yes", bo="yes")
    run = str(tmp_path / "run")
    sending.send(people, run, LIMITS)
    (tmp_path / "ada" / "both.png").write_text("somebody else's, corrected")
    (tmp_path / "bo" / "both.png").unlink()
    sent = sending.send(people, run, LIMITS)
    assert sent.missing == [str(tmp_path / "bo" / "both.png")]
    (ada, bo), _ = read_manifest(sent.location)
    assert sorted(storage.list_files(f"{run}/sent/ada")) == sorted(ada.photos[:2]), "the replaced one is gone"
    assert storage.read_bytes(bo.photos[1]) == b"both", "a photo that is missing locally stays in the run"
    assert sending.send(write(tmp_path, ada="yes"), run, LIMITS).absent == ["bo"]


def test_a_folder_that_is_missing_locally_keeps_its_uploaded_photos(tmp_path: Path) -> None:
    write(tmp_path, ada="yes")
    (tmp_path / "folders.csv").write_text("id,photos,consent\nada,ada/,yes\n")
    run = str(tmp_path / "run")
    sending.send(str(tmp_path / "folders.csv"), run, LIMITS)
    (tmp_path / "ada").rename(tmp_path / "moved")
    sent = sending.send(str(tmp_path / "folders.csv"), run, LIMITS)
    assert (sent.missing, sent.absent, sent.people, sent.photos) == ([f"{tmp_path}/ada/"], [], 1, 2)


def test_a_withdrawal_removes_the_uploaded_photos(tmp_path: Path) -> None:
    people = write(tmp_path, ada="yes", bo="yes")
    run = str(tmp_path / "run")
    sending.send(people, run, LIMITS)
    people = write(tmp_path, ada="no", bo="yes")
    for photo in (tmp_path / "ada").iterdir():
        photo.unlink()
    sent = sending.send(people, run, LIMITS)
    assert [(row.id, row.consent) for row in read_manifest(sent.location)[0]] == [("ada", "no"), ("bo", "yes")]
    assert [folder.name for folder in (tmp_path / "run" / "sent").iterdir()] == ["bo"]
    assert permission.read(run).denial_reason("ada") == "no", "recorded before any job starts"


def test_changing_the_case_of_an_id_does_not_upload_the_person_twice(tmp_path: Path) -> None:
    people = write(tmp_path, ada="yes", bo="yes")
    run = str(tmp_path / "run")
    sending.send(people, run, LIMITS)
    text = Path(people).read_text()
    Path(people).write_text(text.replace('"id": "ada"', '"id": "ADA"'))
    sent = sending.send(people, run, LIMITS)
    assert (sent.absent, [row.id for row in read_manifest(sent.location)[0]]) == ([], ["ada", "bo"])
    assert sorted(folder.name for folder in (tmp_path / "run" / "sent").iterdir()) == ["ada", "bo"]


def test_a_person_deleted_during_the_upload_is_not_restored(tmp_path: Path, monkeypatch) -> None:
    people = write(tmp_path, ada="yes", bo="yes")
    run = str(tmp_path / "run")
    write_bytes = storage.write_bytes

    def write_and_delete(path: str, data: bytes) -> str:
        if "/sent/bo/" in path and not (tmp_path / "run" / "erased").exists():
            storage.write_json(f"{run}/erased/{id_hash('ada')}.json", {})
        return write_bytes(path, data)

    monkeypatch.setattr(storage, "write_bytes", write_and_delete)
    sent = sending.send(people, run, LIMITS)
    assert sent.deleted == ["ada"]
    assert [row.id for row in read_manifest(sent.location)[0]] == ["bo"]
    assert [folder.name for folder in (tmp_path / "run" / "sent").iterdir()] == ["bo"]


def test_an_impossible_upload_fails_before_anything_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    people = write(tmp_path, ada="yes")
    (tmp_path / "file").write_text("")
    with pytest.raises(StorageError, match=r"people\.jsonl cannot be sent: cannot .*/file/run.*copy the manifest"):
        sending.send(people, f"{tmp_path}/file/run", LIMITS)
    monkeypatch.setattr(sending, "MOST_GB", 1e-9)
    with pytest.raises(ManifestError, match=r"total 0\.0 GB, but the upload limit is 1e-09 GB.*copy the manifest"):
        sending.send(people, str(tmp_path / "run"), LIMITS)
    assert not (tmp_path / "run").exists()
