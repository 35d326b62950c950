"""Tests the command that tries a recipe (a run's settings) on one cartoon person, without Ray.

It accepts only the tiny cartoon models, so it rejects a real video model's recipe such as `wan-480p`.
"""

import re

import pytest
from PIL import Image

from magicid.laboratory import trial


@pytest.mark.studies
def test_the_trial_prints_losses_and_metrics_and_saves_the_frames(tmp_path, capsys):
    short = [
        "sft.steps=5",
        "hpo.steps=5",
        "evaluation.clips=1",
        "repository.trained_clips=2",
        "repository.base_clips=1",
    ]
    trial.main(["--out", str(tmp_path), "--device", "cpu", "--set", *short])
    printed = capsys.readouterr().out
    # These are the preference, face-identity, colour and reference (`held`) losses.
    assert re.search(r"step 5, loss \S+ likeness \S+ head_colour \S+ held", printed)
    # The row starts with face similarity, traits, motion, warp error and prompt score.
    assert re.search(r"After HPO( \| -?\d+\.\d\d){5}", printed)
    with Image.open(tmp_path / "frames.png") as picture:
        assert picture.height == 4 * 96  # The photos, the base model, SFT and HPO each get a row of 96 pixels.


@pytest.mark.parametrize(
    ("arguments", "advice"), [(["--recipe", "wan-480p"], 'extends = "demo"'), (["--set", "hpo.stps=1"], "hpo.steps")]
)
def test_an_unusable_recipe_is_rejected_with_advice(arguments, advice, capsys):
    with pytest.raises(SystemExit):
        trial.main(arguments)
    assert advice in capsys.readouterr().err
