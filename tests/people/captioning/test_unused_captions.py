"""A caption file beside a photo that the manifest lists by name is reported, and changes no row.

The manifest lists three photos of ada, `people/ada/01.png` to `03.png`, without captions. `check` runs a job's photo
check, and `sending.send` uploads the manifest and its photos into a run.
"""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from magicid.people import originals, sending
from magicid.people.identities import is_about_captions, read_manifest
from tests.people.segmentation.masked_photos import MASKED, check, write_photos

CAPTION = "a person in the snow"


@pytest.fixture
def row(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("people.jsonl").write_text(json.dumps({"id": "ada", "photos": write_photos(tmp_path).photos}))
    return read_manifest("people.jsonl")[0][0]


@pytest.mark.parametrize(
    ("file", "content"),
    [
        ("01.txt", CAPTION),
        ("01.png.caption", CAPTION),
        ("01.json", json.dumps({"caption": CAPTION})),
        ("metadata.csv", f"file_name,text\n01.png,{CAPTION}\n"),
    ],
)
def test_the_photo_check_and_the_upload_name_the_unused_file(row, file, content, caplog):
    Path("people/ada", file).write_text(content)
    (warning,) = check(row).warnings
    assert warning.startswith(f"the caption of 01.png in {file} is not used")
    assert is_about_captions(warning)
    sending.send("people.jsonl", "remote", MASKED.identities)
    assert f"ada: {warning}" in caplog.messages


def test_captioned_photos_and_files_without_a_caption_get_no_warning(row):
    files = {"01.txt": CAPTION, "02.txt": "\n", "03.json": '{"photoTakenTime": 1}', "metadata.csv": "iso,lens\n1,2\n"}
    for file, content in files.items():
        Path("people/ada", file).write_text(content)
    assert check(replace(row, captions=[CAPTION, "", ""])).warnings == []


def test_a_started_person_does_not_look_changed(row):
    person = check(row)
    Path("people/ada/01.txt").write_text(CAPTION)
    # With `unchanged=False`, the photos' contents are compared too, instead of being assumed equal.
    assert originals.is_same(read_manifest("people.jsonl")[0][0], person, unchanged=False)
