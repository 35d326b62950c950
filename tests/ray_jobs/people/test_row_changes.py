"""Tests which differences between a manifest row and the person that a run has stored count as a change.

A resumed job must not train on changed inputs: `is_as_begun` then returns False, and `before_check` raises an error. An
identity's `originals` are the hashes of its photos, with "" for a file that was not read.
"""

from __future__ import annotations

import zipfile
from dataclasses import replace

import pyarrow.parquet as pq
import pytest

from magicid import recipe, storage
from magicid.errors import IdentityError
from magicid.people import originals
from magicid.people.lists.zipped_photos import expand_archives
from magicid.people.manifests import ManifestRow
from magicid.runs import lifecycle
from magicid.runs.directory import Run, identity_uri
from magicid.runs.ledger import Ledger
from magicid.schema import Identity
from ray_jobs.people.row_changes import _has_replaced_photo, content_sha256, is_as_begun
from ray_jobs.people.starting import before_check


@pytest.mark.parametrize("is_expanded", [True, False])
@pytest.mark.parametrize(("second_photo", "is_same"), [("a photo", False), ("", True), (None, True)])
def test_a_photo_that_replaces_an_empty_one_in_an_archive_is_a_change(tmp_path, second_photo, is_same, is_expanded):
    archive = tmp_path / "ada.zip"

    def pack(content: str, comment: bytes) -> None:
        with zipfile.ZipFile(archive, "w") as file:
            file.writestr("1.png", "the first photo")
            file.writestr("2.png", content)
            file.comment = comment

    pack("", b"")
    listed = ManifestRow(id="ada", owner="a", photos=[str(archive)])
    row = expand_archives(listed)
    run = Run(str(tmp_path / "run"))
    run.open(recipe.load("face-world"), "base")
    digests = [storage.sha256_bytes(b"the first photo"), ""]
    person = Identity("ada", "a", [], row.class_word, originals=digests, row_sha256=originals.settings_sha256(row))
    run.write(identity_uri("ada"), [person], Identity)
    ledger = Ledger(run, 1, every_s=0)
    ledger.apply("ada", lifecycle.Listed("a", priority=0, deadline=None, revision=1, at=1.0))
    ledger.apply("ada", lifecycle.PhotosChecked(content_sha256(row), originals.stamp(row.photos)))
    if second_photo is None:
        archive.unlink()
    else:
        pack(second_photo, b"packed again")
    assert is_as_begun(row if is_expanded else listed, run, ledger) == is_same


def test_a_photo_outside_the_checked_sample_is_no_change(tmp_path):
    (tmp_path / "1.png").write_text("a photo")
    row = ManifestRow("ada", [str(tmp_path / "1.png")] * 400)
    run = Run(str(tmp_path / "run"))
    run.open(recipe.load("face-world"), "base")
    assert not _has_replaced_photo(row, Identity("ada", "a", [], originals=["", "a hash"] * 200), run)


@pytest.mark.filterwarnings("ignore:Duplicate name")
@pytest.mark.parametrize(
    "overlooked", [("image.jpg", "another photo"), ("metadata.csv", "image,prompt\nimage.jpg,a person waves\n")]
)
def test_a_person_resumes_although_an_earlier_version_overlooked_a_file(tmp_path, caplog, overlooked):
    archive = tmp_path / "ada.zip"
    with zipfile.ZipFile(archive, "w") as file:
        file.writestr(*overlooked)
        file.writestr("image.jpg", "a photo")
    row = expand_archives(ManifestRow("ada", [str(archive)], "a"))
    earlier = ManifestRow("ada", [f"{archive}/image.jpg"], "a")
    run = Run(str(tmp_path / "run"))
    settings = recipe.load("face-world")
    run.open(settings, "base")
    digests = [storage.sha256_bytes(b"a photo")]
    person = Identity("ada", "a", [], originals=digests, row_sha256=originals.settings_sha256(earlier))
    run.write(identity_uri("ada"), [person], Identity)
    ledger = Ledger(run, 1, every_s=0)
    ledger.apply("ada", lifecycle.Listed("a", priority=0, deadline=None, revision=1, at=1.0))
    ledger.apply("ada", lifecycle.PhotosChecked(content_sha256(earlier), originals.stamp(earlier.photos)))
    with pytest.raises(IdentityError, match="has changed"):  # This version would have read the file.
        before_check(settings, run, ledger, row)

    table = run.path(identity_uri("ada"))
    # Without this column, the table looks as if an earlier version of magicid had written it.
    pq.write_table(pq.read_table(table).drop_columns("row_may_be_partial"), table)
    assert not before_check(settings, run, ledger, row).stamp_to_check
    assert "magicid retrain RUN ada" in caplog.text
    assert not is_as_begun(row, run, ledger), "retraining checks the photos again"
    for changed in (replace(row, class_word="woman"), replace(row, photos=[__file__])):
        with pytest.raises(IdentityError, match="has changed"):
            before_check(settings, run, ledger, changed)
