"""A manifest's `photos` can name zip archives, as the usual programs create them.

`write_manifest` stores an archive as `ada.zip`, beside a `people.csv` that lists it for ada and a plain photo for bo.
`read_ada` does the same and returns ada's parsed row. `originals.is_same` returns whether a row still matches the
person whose photos were checked; `unchanged=False` makes it compare the photos' contents.
"""

from __future__ import annotations

import bz2
import io
import json
import random
import struct
import zipfile
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

from magicid import storage
from magicid.errors import StorageError
from magicid.evaluation import folder as evaluated
from magicid.evaluation import resumable
from magicid.operations.deletion import sweep
from magicid.people import originals, sending
from magicid.people.identities import check_identity
from magicid.people.lists import photo_files
from magicid.people.manifests import read_manifest
from magicid.recipe import Identities
from tests.people.lists.zip_files import read_ada, write_manifest, zipped
from tests.people.photo_check import RECIPE, PictureReader, photo

# Offsets in an entry of the archive's index
FLAGS = 8
METHOD = 10
UNPACKED_SIZE = 24


def with_field(data, offset, layout, value):
    """Return an archive whose first entry has another value in the index."""
    changed = bytearray(data)
    struct.pack_into(layout, changed, data.index(b"PK\x01\x02") + offset, value)
    return bytes(changed)


def check(row, tmp_path):
    return check_identity(row, RECIPE, PictureReader(), None, str(tmp_path / "run"))


@pytest.fixture(params=["", "memory://"])
def folder(request, tmp_path):
    return f"{request.param}{tmp_path}"


ONE = zipped({"1.jpg": "first"})
FACES = {f"{angle}.png": photo((angle, 25), seed=angle) for angle in (0, 10, 20)}
ALBUM = "Takeout/Google Photos/Ada"
# name: (the archive, the expected path, content and caption of each photo)
READABLE = {
    "macOS": (
        zipped({"ada/": "", "ada/1.HEIC": "a", "ada/.DS_Store": "", "__MACOSX/ada/._1.HEIC": "x"}),
        [("ada/1.HEIC", b"a", "")],
    ),
    "macOS, UTF-8 without the flag": (
        with_field(zipped({"Zoë.jpg": "a"}), FLAGS, "<H", 0).replace(b"PK\3\4\x14\0\0\x08", b"PK\3\4\x14\0\0\0"),
        [("Zoë.jpg", b"a", "")],
    ),
    "Windows": (
        zipped({"ada\\1.JPG": "a", "ada\\1.txt": "a person smiles".encode("utf-16"), "ada\\Thumbs.db": ""}),
        [("ada/1.JPG", b"a", "a person smiles")],
    ),
    "Google Photos": (
        zipped(
            {
                f"{ALBUM}/1.jpg": "a",
                f"{ALBUM}/1.jpg.json": json.dumps({"title": "1.jpg", "photoTakenTime": {"timestamp": "1"}}),
                f"{ALBUM}/2.jpg": "b",
                f"{ALBUM}/2.jpg.supplemental-metadata.json": json.dumps({"title": "2.jpg"}),
                f"{ALBUM}/metadata.json": json.dumps({"title": "Ada", "date": {"timestamp": "1"}}, indent=2),
                "Takeout/archive_browser.html": "",
            }
        ),
        [(f"{ALBUM}/1.jpg", b"a", ""), (f"{ALBUM}/2.jpg", b"b", "")],
    ),
    "nested folders and a table of captions": (
        zipped({"b/1.png": "b", "a/1.png": "a", "metadata.csv": "file_name,text\nb/1.png,a person waves\n"}),
        [("a/1.png", b"a", ""), ("b/1.png", b"b", "a person waves")],
    ),
    "names that are no relative paths": (
        zipped({"../1.png": "a", "/2 #1?.png": "b"}, zipfile.ZIP_STORED),
        [("1.png", b"a", ""), ("2 _1_.png", b"b", "")],
    ),
}


@pytest.mark.parametrize(("archive", "expected"), READABLE.values(), ids=READABLE)
def test_an_archive_stands_for_its_photos_and_captions(archive, expected, folder, caplog):
    ada = read_ada(folder, archive)
    assert ada.photos == [f"{folder}/ada.zip/{path}" for path, _, _ in expected]
    assert [photo_files.read_bytes(each) for each in ada.photos] == [content for _, content, _ in expected]
    assert (ada.captions or [""] * len(expected)) == [caption for _, _, caption in expected]
    assert caplog.messages == []
    assert storage.list_relative(folder) == ["ada.zip", "people.csv"], "nothing is unpacked"


REJECTED = {
    "cut off": (ONE[:-30], "is not a zip archive, or it is damaged or incomplete"),
    "a web page": (b"<html>", "is not a zip archive"),
    "encrypted": (with_field(ONE, FLAGS, "<H", 1), "is encrypted"),
    "Deflate64": (with_field(ONE, METHOD, "<H", 9), "is compressed with deflate64"),
    "empty": (zipped({}), "is empty"),
    "no photos": (zipped({"1.dng": "", "2.dng": ""}), "has no photo in a supported format; it holds 2 .dng"),
    "archives in an archive": (zipped({"inner.zip": ONE}), "unpack the zip archives that it holds"),
    "too large": (with_field(ONE, UNPACKED_SIZE, "<I", 3 * 10**9), "unpacks to 3.0 GB, but the limit is 2 GB"),
    "too many entries": (zipped({f"{n}/": "" for n in range(5001)}, zipfile.ZIP_STORED), "more than 5,000 entries"),
    "a compressed table": (
        zipped({"1.jpg": "", "metadata.csv": bz2.compress(b"file_name,text\n")}),
        "metadata.csv is not a plain text table",
    ),
    "too much text": (
        with_field(zipped({"1.txt": "", "1.jpg": ""}), UNPACKED_SIZE, "<I", 10**8),
        "more than 10 MB of text",
    ),
}


@pytest.mark.parametrize(("archive", "message"), REJECTED.values(), ids=REJECTED)
def test_an_unusable_archive_rejects_only_its_person(archive, message, tmp_path):
    rows, (rejected,) = read_manifest(write_manifest(tmp_path, archive))
    assert [row.id for row in rows] == ["bo"]
    assert message in f"{rejected.problem} {rejected.action}"


def test_the_archive_of_a_person_who_withdrew_is_not_opened(tmp_path, monkeypatch):
    monkeypatch.delattr(storage, "read_range")
    (ada, _), _ = read_manifest(write_manifest(tmp_path, b"damaged", status="withdrawn"))
    assert ada.denies_consent


def test_another_kind_of_archive_is_named(tmp_path):
    _, (rejected,) = read_manifest(write_manifest(tmp_path, ONE, "ada.tar.gz"))
    assert "ada.tar.gz is an archive of a kind that is not supported" in rejected.problem


def test_only_the_needed_bytes_are_read(tmp_path, monkeypatch):
    sizes = []
    read_range = storage.read_range
    monkeypatch.setattr(storage, "read_range", lambda *span: sizes.append(span[2] - span[1]) or read_range(*span))
    content = random.Random(0).randbytes(500_000)
    ada = read_ada(tmp_path, zipped({f"{n}.jpg": content for n in range(4)}))
    assert sum(sizes) < 100_000
    assert photo_files.read_bytes(ada.photos[1]) == content
    assert sum(sizes) < 800_000
    sizes.clear()
    huge_index = zipped({f"{n}{'x' * 60_000}": "" for n in range(90)}, zipfile.ZIP_STORED)
    _, (rejected,) = read_manifest(write_manifest(tmp_path, huge_index))
    assert "entries" in rejected.problem
    assert sum(sizes) < 100_000


def test_a_photo_never_unpacks_to_more_than_its_stated_size(tmp_path):
    ada = read_ada(tmp_path, with_field(zipped({"1.jpg": bytes(10**6)}), UNPACKED_SIZE, "<I", 10))
    with pytest.raises(StorageError, match=r"1\.jpg in the archive .* is damaged"):
        photo_files.read_bytes(ada.photos[0])


def test_an_outage_delays_only_the_person_whose_archive_it_affects(tmp_path, monkeypatch):
    def unavailable(*_):
        raise StorageError("cannot read it", "wait") from ConnectionResetError()

    with monkeypatch.context() as patch:
        patch.setattr(storage, "read_range", unavailable)
        ada = read_ada(tmp_path, zipped(FACES))
        with pytest.raises(StorageError, match="cannot read it"):
            check(ada, tmp_path)
    person = check(ada, tmp_path)
    assert len(person.photos) == 3
    assert originals.is_same(read_ada(tmp_path, zipped(FACES)), person, unchanged=False)
    monkeypatch.setattr(storage, "read_range", unavailable)
    assert originals.is_same(ada, person, unchanged=False)


def test_deleting_the_archive_does_not_change_a_checked_person(tmp_path):
    person = check(read_ada(tmp_path, zipped({**FACES, "0.txt": "a person"})), tmp_path)
    (tmp_path / "ada.zip").unlink()
    (ada, _), _ = read_manifest(str(tmp_path / "people.csv"))
    assert originals.is_same(ada, person, unchanged=False)
    assert not originals.is_same(replace(ada, class_word="woman"), person, unchanged=False)


def test_a_check_reads_the_index_once(tmp_path, monkeypatch):
    ada = read_ada(tmp_path, zipped(FACES))
    spans = []
    read_range = storage.read_range
    monkeypatch.setattr(storage, "read_range", lambda *span: spans.append(span) or read_range(*span))
    check(ada, tmp_path)
    assert len(spans) == 1


def test_an_evaluation_reads_zipped_photos(tmp_path, monkeypatch):
    monkeypatch.setattr(evaluated, "list_clips", lambda *_, **__: [])
    monkeypatch.setattr(evaluated, "read_people", lambda rows, _, read: [read(each) for each in rows[0].photos])
    manifest = write_manifest(tmp_path, zipped(FACES))
    _, photos = resumable.prepare(
        settings=RECIPE, metrics=None, clips="clips", identities=manifest, out=str(tmp_path / "out")
    )
    assert [pixels.shape for pixels in photos] == [(40, 40, 3)] * 3


def test_archives_mix_with_photos_and_with_folders_named_like_archives(folder):
    storage.write_bytes(f"{folder}/Miller, Ann.ZIP", ONE)
    storage.write_bytes(f"{folder}/unpacked.zip/1.jpg", b"plain")
    ada = read_ada(folder, ONE, "ada.zip, unpacked.zip/1.jpg; Miller, Ann.ZIP")
    assert [photo_files.read_bytes(each) for each in ada.photos] == [b"first", b"plain", b"first"]


@pytest.mark.process_timing
def test_an_archive_is_read_from_a_signed_url(tmp_path):
    content = random.Random(0).randbytes(200_000)
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)  # It ignores range requests.
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/ada.zip"
        ada = read_ada(tmp_path, zipped({"1.jpg": content, "1.txt": "a person"}), f"{url}?signature=a/b")
        assert (ada.photos, ada.captions) == ([f"{url}/1.jpg?signature=a/b"], ["a person"])
        assert photo_files.read_bytes(ada.photos[0]) == content
        server.shutdown()


def test_zipped_photos_are_checked_and_a_change_is_noticed(folder, tmp_path):
    archive = zipped({**FACES, "bad.png": "intact"}, zipfile.ZIP_STORED).replace(b"intact", b"broken")
    person = check(read_ada(folder, archive), tmp_path)
    assert person.originals == [*map(storage.sha256_bytes, FACES.values()), ""]
    assert person.warnings == [f"bad.png in the archive {folder}/ada.zip is damaged"]
    stamp = originals.stamp(read_ada(folder, archive).photos)
    for replaced, is_same in (({}, True), ({"0.png": "other"}, False)):
        ada = read_ada(folder, zipped({**FACES, **replaced, "bad.png": ""}))
        assert originals.stamp(ada.photos) != stamp
        assert originals.is_same(ada, person, unchanged=False) is is_same


def test_only_the_photos_are_sent_and_a_deletion_removes_them(tmp_path):
    files = {"a/1.jpg": "one", "a/1.txt": "a person", "b/1.jpg": "two", "passport.pdf": "private"}
    manifest = write_manifest(tmp_path, zipped(files))
    run = str(tmp_path / "run")
    (ada, _), _ = read_manifest(sending.send(manifest, run, Identities()).location)
    assert [storage.read_bytes(each) for each in ada.photos] == [b"one", b"two"]
    assert ada.captions == ["a person", ""]
    assert storage.list_files(f"{run}/sent") == sorted(ada.photos)
    sweep.delete(run, "ada")
    assert storage.list_files(f"{run}/sent") == []
    assert (tmp_path / "ada.zip").exists()


@pytest.mark.filterwarnings("ignore:Duplicate name")
def test_photos_that_share_a_name_are_all_read_with_their_captions(tmp_path):
    data = io.BytesIO()
    with zipfile.ZipFile(data, "a") as archive:
        for stem, content in [("image", "a"), ("image", "b"), ("image (1)", "c"), ("image", "d")]:
            for name in (f"{stem}.jpg", f"{stem}.jpg.txt", f"._{stem}.jpg"):
                archive.writestr(name, content)
    ada = read_ada(tmp_path, data.getvalue())
    assert [photo_files.read_bytes(photo).decode() for photo in ada.photos] == ada.captions == list("cabd")


@pytest.mark.parametrize("table", ["video,prompt\n1.jpg", "image,prompt\n1.jpg", "image,file_name,text\n7,1.jpg"])
def test_a_caption_table_may_name_its_files_as_diffsynth_does(tmp_path, table):
    assert read_ada(tmp_path, zipped({"1.jpg": "x", "metadata.csv": f"{table},a person"})).captions == ["a person"]
