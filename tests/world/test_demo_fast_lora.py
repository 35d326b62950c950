"""Tests the distillation LoRA of the recipe `demo`, with which fast mode takes four steps instead of eight."""

import pytest

from magicid import recipe
from magicid.clips import distillation
from magicid.errors import BackboneError
from magicid.runs.directory import Run
from magicid.world.build import WEIGHTS
from magicid.world.training import _demo_fast_lora

DEMO = recipe.load("demo")


def test_the_demo_offers_fast_videos_but_trains_and_judges_standard_clips():
    distillation.check(DEMO)
    assert (DEMO.passes("fast"), DEMO.passes("standard")) == (4, 8)
    assert (DEMO.default_quality, DEMO.makes_fast_clips) == ("standard", False)
    assert DEMO.content_sha256 == DEMO.without_fast_mode().content_sha256


def test_an_earlier_demo_run_gets_no_fast_mode(tmp_path):
    run = Run(str(tmp_path))
    run.open(DEMO.model_copy(update={"fast": recipe.Fast()}), "base")
    assert run.recipe_for("demo", {}).fast == recipe.Fast()


def test_the_shipped_lora_brings_four_steps_closer_to_the_standard_clips():
    metrics = _demo_fast_lora.measure(WEIGHTS / "demo_fast_lora", clips=4)
    assert metrics["distance"] < 0.8 * metrics["distance_without_lora"]


def test_training_names_the_model_that_it_needs(tmp_path):
    with pytest.raises(BackboneError, match="demo_video"):
        _demo_fast_lora.train(tmp_path / "demo_fast_lora", tmp_path / "work", "cpu", 1)


@pytest.mark.studies
def test_a_short_training_writes_a_lora_that_fast_mode_loads_and_that_helps(tmp_path):
    (tmp_path / "demo_video").symlink_to(WEIGHTS / "demo_video")
    metrics = _demo_fast_lora.train(tmp_path / "demo_fast_lora", tmp_path / "work", "cpu", 72)
    assert metrics["distance"] < 0.95 * metrics["distance_without_lora"]
