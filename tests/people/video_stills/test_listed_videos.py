"""Tests videos that a manifest lists as photos, of which selected frames (stills) become training photos.

`selfie(n)` renders six frames of cartoon person n. `is_as_begun` returns whether a manifest row is unchanged since the
person's training started. An "earlier version" is an earlier release of magicid.
"""

from __future__ import annotations

import zipfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from magicid import recipe, storage
from magicid.errors import TooFewUsablePhotos
from magicid.people import contact_sheet, originals, sending
from magicid.people.identities import check_identity
from magicid.people.images.photo_formats import VIDEO
from magicid.people.manifests import ManifestRow, read_manifest
from magicid.people.video_stills import _row_stills, _sent_stills, _video_photos
from magicid.people.video_stills._one_video import REMARK, has_one_video
from magicid.runs import lifecycle
from magicid.runs.directory import Run, identity_uri
from magicid.runs.ledger import Ledger
from magicid.schema import Identity
from magicid.world.renderer import render_photos, sample_people
from ray_jobs.people.row_changes import content_sha256, is_as_begun
from tests.cli.frames_command import run as identities_command
from tests.selfie_videos import encode, selfie

RECIPE = recipe.load("face-world", {"identities.max_megabytes": 0.02})  # A video may be larger than a photo.
CAPTIONS = ["a person in the office", "a person in the snow"]


@pytest.fixture
def manifest(tmp_path):
    (tmp_path / "me.mov").write_bytes(encode(selfie(), "mov") + bytes(20_000))
    Image.fromarray(render_photos(sample_people(2, seed=6)[0], 1, seed=1)[0]).save(tmp_path / "1.jpg", quality=95)
    storage.write_json(tmp_path / "people.json", [{"id": "ada", "photos": ["me.mov", "1.jpg"], "captions": CAPTIONS}])
    return str(tmp_path / "people.json")


@pytest.fixture
def run(tmp_path):
    return Run(str(tmp_path / "run"))


def only_row(location):
    (row,), _ = read_manifest(str(location))
    return row


def check(row, run, settings=RECIPE):
    return check_identity(row, settings, contact_sheet.load_face_reader(settings), None, run.location)


def send(manifest, run, settings=RECIPE):
    """Upload the manifest into the run as `magicid submit` does, and return the uploaded row."""
    return only_row(sending.send(manifest, run.location, RECIPE.identities, settings).location)


def start(row, person, run):
    """Record that a job has checked ada's photos, and return the run's ledger of states."""
    run.open(RECIPE, "base")
    run.write(identity_uri("ada"), [person], Identity)
    ledger = Ledger(run, 1, every_s=0)
    ledger.apply("ada", lifecycle.Listed("a", priority=0, deadline=None, revision=1, at=1.0))
    ledger.apply("ada", lifecycle.PhotosChecked(content_sha256(row), originals.stamp(row.photos)))
    return ledger


def test_only_a_folder_without_any_photo_uses_its_videos(tmp_path, caplog):
    files = "ada/a.MOV ada/b.mp4 bo/1.heic bo/1.mov bo/clips/2.mov cy/.1.heic.icloud cy/1.mov di/1.dng di/1.mov"
    for name in files.split():
        storage.write_bytes(tmp_path / name, b"x")
    rows, rejected = read_manifest(str(tmp_path))
    assert [[Path(file).name for file in row.photos] for row in rows] == [["a.MOV", "b.mp4"], ["1.heic"]]
    assert [each.name for each in rejected] == ["cy", "di"]
    assert "a.MOV" not in caplog.text
    (tmp_path / "people.csv").write_text("id,photos\nada,ada/\n")
    assert only_row(tmp_path / "people.csv").photos == rows[0].photos
    assert identities_command(tmp_path / "people.csv", "--recipe", "face-world").exit_code == 0


def test_the_check_shows_the_stills_which_leave_room_for_the_photos(manifest):
    looked = contact_sheet._check_row(only_row(manifest), RECIPE.with_overrides({"identities.max_photos": 4}))
    assert looked.captions == [CAPTIONS[0]] * 3 + [CAPTIONS[1]]
    assert contact_sheet.page([looked], [], RECIPE.name).count("data:image/jpeg") >= 4
    assert "stills from the video me.mov: 3 of 6" in contact_sheet.main_warnings([looked])[0]


def test_the_check_warns_about_a_video_that_mostly_shows_several_people(tmp_path):
    frames = np.concatenate([selfie(0), selfie(1)], axis=2)
    alone = frames.copy()
    alone[:, :, :96] = 150
    (tmp_path / "us.mp4").write_bytes(encode([*frames, *alone[:5]]))
    looked = contact_sheet._check_row(ManifestRow("ada", [str(tmp_path / "us.mp4")]), RECIPE)
    assert "several people appear together in 6 of 11" in " ".join(contact_sheet.main_warnings([looked]))


def test_the_check_notes_when_all_photos_come_from_one_video(manifest, run):
    for row in (only_row(manifest), send(manifest, run)):
        assert not has_one_video(check(row, run))
        assert REMARK in check(replace(row, photos=row.photos[:-1], captions=[]), run).warnings


def test_a_started_person_keeps_the_stills_that_an_earlier_version_chose(manifest, run, monkeypatch):
    row = only_row(manifest)
    with monkeypatch.context() as earlier:
        earlier.setattr(_video_photos, "rank_across_poses", lambda frames, _count: list(frames)[:2])
        person = check(row, run)
    assert len(person.photos) == 3
    ledger = start(row, person, run)
    assert is_as_begun(row, run, ledger)
    assert is_as_begun(send(manifest, run), run, ledger)


def test_a_video_in_an_archive_on_remote_storage_gives_stills(tmp_path, run):
    with zipfile.ZipFile(tmp_path / "ada.zip", "w") as archive:
        archive.writestr("me.mp4", encode(selfie()))
    storage.upload(tmp_path / "ada.zip", location := f"memory://{tmp_path.name}/ada.zip")
    row = ManifestRow("ada", [location])
    assert originals.is_same(row, check(row, run), unchanged=False)


def test_each_unusable_video_is_explained(tmp_path, run, monkeypatch):
    monkeypatch.setattr(_row_stills, "MAX_VIDEOS", 2)
    (tmp_path / "cut.mp4").write_bytes(encode(selfie())[:500])
    row = ManifestRow("ada", [str(tmp_path / f"{name}.mp4") for name in ("cut", "absent", "third")])
    with pytest.raises(TooFewUsablePhotos, match=r"cut.mp4 gives no stills: cannot read.*absent.*only the first 2"):
        check(row, run)


def test_a_started_person_changes_only_with_the_videos_content(manifest, run, tmp_path):
    row = only_row(manifest)
    ledger = start(row, check(row, run), run)
    assert is_as_begun(send(manifest, run), run, ledger)
    moved = (tmp_path / "me.mov").rename(tmp_path / "moved.mov")
    row = replace(row, photos=[str(moved), row.photos[1]])
    assert is_as_begun(row, run, ledger)
    moved.write_bytes(encode(selfie(1)))
    assert not is_as_begun(row, run, ledger)


def test_a_video_that_an_earlier_version_skipped_is_no_change(manifest, run, tmp_path):
    row = only_row(manifest)
    person = Identity(
        "ada",
        row.owner,
        [],
        originals=["", storage.sha256_file(tmp_path / "1.jpg")],
        row_sha256=originals.settings_sha256(row),
        warnings=[f"people/me.mov has 90.0 MB, more than 50 — {VIDEO.action}"],
    )
    ledger = start(row, person, run)
    assert is_as_begun(send(manifest, run), run, ledger)


def test_a_submission_uploads_only_the_stills_and_only_once(manifest, run, tmp_path, monkeypatch):
    row = send(manifest, run)
    assert {file.read_bytes()[:2] for file in (tmp_path / "run/sent/ada").iterdir()} == {b"\xff\xd8"}
    assert row.captions == [CAPTIONS[0]] * (len(row.photos) - 1) + [CAPTIONS[1]]
    assert len(check(row, run).photos) == len(row.photos) > 3
    monkeypatch.delattr(_sent_stills, "take_stills")
    assert send(manifest, run) == row


def test_a_video_that_an_earlier_version_uploaded_keeps_its_row(manifest, run, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(sending, "is_video", lambda _: False)
        row = send(manifest, run)
    assert send(manifest, run) == row


def test_without_face_models_the_photos_are_sent_but_not_the_video(manifest, run, tmp_path, caplog):
    send(manifest, run, RECIPE.with_overrides({"rewards.identity": str(tmp_path / "none")}))
    assert [file.suffix for file in (tmp_path / "run/sent/ada").iterdir()] == [".jpg"]
    assert "need the face models here" in caplog.text
