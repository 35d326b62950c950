"""A user's mask files count as a change of their person only if that person is trained with masks.

A mask marks the person in a photo for fine-tuning (SFT). `write_photos` gives ada three photos and a mask for the
first. `is_as_begun` returns whether her manifest row and its files are unchanged since her training started. The recipe
`SEGMENTED` names a missing segmentation model.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from magicid.errors import BackboneError
from magicid.people import originals
from magicid.people.manifests import ManifestRow
from magicid.runs import lifecycle
from magicid.runs.directory import Run
from magicid.runs.ledger import Ledger
from ray_jobs.people import checks
from ray_jobs.people.row_changes import content_sha256, is_as_begun
from ray_jobs.people.starting import before_check
from tests.people.segmentation.masked_photos import MASKED, SEGMENTED, write_photos


def start(folder: Path, row: ManifestRow, *, masked: bool = True) -> tuple[Run, Ledger]:
    """Check ada's photos and record that in the run's ledger, as a job does before it trains her."""
    run = Run(str(folder / "run"))
    settings = MASKED.with_overrides({"sft.masked": masked})
    run.open(settings, "base")
    checks.PhotoChecker(settings, run, "job").check(row)
    ledger = Ledger(run, 1, every_s=0)
    ledger.apply("ada", lifecycle.Listed(row.owner, priority=0, deadline=None, revision=1, at=1.0))
    ledger.apply("ada", lifecycle.PhotosChecked(content_sha256(row), originals.stamp(row.photos)))
    return run, ledger


@pytest.mark.parametrize("masked", [True, False])
def test_added_replaced_and_removed_masks_are_changes(tmp_path, masked):
    row = write_photos(tmp_path)
    state = start(tmp_path, row, masked=masked)
    mask = tmp_path / "people/ada/01-masklabel.png"
    mask.touch()
    assert is_as_begun(row, *state)
    added = shutil.copy(mask, mask.with_name("02-masklabel.png"))
    assert is_as_begun(row, *state) != masked
    added.unlink()
    mask.write_text("another mask")
    assert is_as_begun(row, *state) != masked
    mask.unlink()
    assert is_as_begun(row, *state) != masked
    shutil.rmtree(mask.parent)
    assert is_as_begun(row, *state), "a started person needs no original files"


@pytest.mark.parametrize(("key", "keeps_sft"), [("hpo.beta", True), ("sft.body_weight", False)])
def test_the_sft_adapter_is_kept_only_with_the_same_masks(tmp_path, key, keeps_sft):
    row = write_photos(tmp_path)
    run, ledger = start(tmp_path, row)
    ledger.apply("ada", lifecycle.Revised(2, 2.0))
    row = replace(row, overrides={key: "1"})
    assert before_check(MASKED, run, ledger, row).revision.keeps_sft == keeps_sft
    assert originals.is_same(row, run.identity("ada"), unchanged=False) == keeps_sft


@pytest.mark.parametrize("captions", [[], ["", "a person", "", "a person waves"]])
def test_a_person_resumes_although_an_earlier_version_listed_masks_as_photos(tmp_path, captions):
    row = replace(write_photos(tmp_path), captions=captions[1:])
    earlier = replace(row, photos=[str(tmp_path / "people/ada/01-masklabel.png"), *row.photos], captions=captions)
    state = start(tmp_path, earlier, masked=False)
    assert not is_as_begun(replace(row, photos=[__file__, *row.photos[1:]]), *state)
    assert not is_as_begun(replace(row, captions=["a person sits"] * 3), *state)
    assert is_as_begun(row, *state)


def test_a_job_does_not_continue_without_its_segmenter(tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "preload", lambda *_: None)
    with pytest.raises(BackboneError, match="models/absent"):
        checks.PhotoChecker(SEGMENTED, Run(str(tmp_path)), "job")
