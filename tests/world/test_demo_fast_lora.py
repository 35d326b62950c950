"""Tests the distillation LoRA of the recipe `demo`, with which fast mode takes four steps instead of eight."""

import pytest
import torch
from safetensors.torch import load_file

from magicid import recipe
from magicid.clips import distillation
from magicid.errors import BackboneError
from magicid.models.backbones.pipeline import PipelineBackbone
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


@pytest.mark.slow
def test_each_training_step_uses_a_new_clip_and_targets_two_teacher_steps(tmp_path, monkeypatch):
    """An Euler step with the target velocity must reach the teacher's next point, at which the loss is zero."""
    (tmp_path / "demo_video").symlink_to(WEIGHTS / "demo_video")
    prompts = ["a person nods on the beach", "a person talks in the office"]
    monkeypatch.setattr(_demo_fast_lora, "_prompts", lambda *_, **__: prompts)
    monkeypatch.setattr(_demo_fast_lora, "measure", lambda _: {})
    work = tmp_path / "work"
    losses = []

    def check_steps(_name, _transformer, _optimizer, step, *, steps, **_):
        by_prompt = [load_file(file)["path"] for file in sorted(work.glob("teacher-*.safetensors"))]
        paths = [clips[number] for number in range(2) for clips in by_prompt]
        assert len({float(path[0].sum()) for path in paths}) == steps, "each clip has its own noise"
        for number, path in enumerate(paths):

            def predict_exactly(_backbone, latents, levels, *_, path=path):
                assert torch.equal(latents, path[:4])
                ends = [*levels[1:], 0]
                return torch.stack([(path[at + 1] - path[at]) / (ends[at] - levels[at]) for at in range(4)])

            monkeypatch.setattr(PipelineBackbone, "predict_velocity", predict_exactly)
            losses.append(float(step(number, None)["loss"]))

    monkeypatch.setattr(_demo_fast_lora, "train_loop", check_steps)
    _demo_fast_lora.train(tmp_path / "demo_fast_lora", work, "cpu", 4)
    assert losses == pytest.approx([0] * 4, abs=1e-5)
    assert list((tmp_path / "demo_fast_lora").glob("*.safetensors"))


@pytest.mark.studies
def test_a_short_training_writes_a_lora_that_fast_mode_loads_and_that_helps(tmp_path):
    (tmp_path / "demo_video").symlink_to(WEIGHTS / "demo_video")
    metrics = _demo_fast_lora.train(tmp_path / "demo_fast_lora", tmp_path / "work", "cpu", 72)
    assert metrics["distance"] < 0.95 * metrics["distance_without_lora"]
