"""Tests the clips that a training run generates: their lengths, their files, and running out of GPU memory.

The functions of `wanted` list clip requests, which `Generator.make` turns into files. The settings under `repository`
apply to the clips for training. A still copy (`still_uri`) repeats a clip's first frame.
"""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest
import torch
from PIL import Image

from magicid import adapters, storage
from magicid.clips import wanted
from magicid.clips.generation import Generator
from magicid.clips.mp4 import read_clip
from magicid.clips.wanted import base_clips
from magicid.errors import GpuMemoryError
from magicid.runs.directory import Run
from magicid.schema import Identity, Prompt
from tests.damage import damage
from tests.models.backbones.random_loras import published_lora
from tests.tiny_models import tiny_folder, tiny_recipe


def test_out_of_memory_propagates_and_uses_up_no_attempt(tmp_path) -> None:
    recipe = tiny_recipe("wan-480p", tiny_folder("wan-480p", tmp_path / "model"), repository__base_clips=1)
    generator = Generator(recipe, Run(str(tmp_path / "run")), job="1")
    (clip,) = base_clips(recipe, generator.backbone.base_sha256, [Prompt("p", "a person nods", "training")], "person")
    out_of_memory = torch.OutOfMemoryError("CUDA out of memory")

    with (
        mock.patch.object(generator.backbone, "decode", side_effect=out_of_memory),
        pytest.raises(GpuMemoryError, match="during decoding"),
    ):
        next(generator.make([clip]))
    (row,) = generator.make([clip])
    assert (row.error, row.attempts) == (None, 1)

    # A finished clip that only lacks its still copy must not be sampled again.
    with (
        mock.patch.object(generator.backbone, "encode_video", side_effect=out_of_memory),
        mock.patch.object(generator, "_try", side_effect=AssertionError("the clip was generated again")),
        pytest.raises(GpuMemoryError, match="during video encoding"),
    ):
        next(generator.make([replace(clip, still_uri="still.safetensors")]))


def test_a_persons_clip_is_stored_under_their_id_unless_an_earlier_version_has_made_it(tmp_path) -> None:
    recipe = tiny_recipe("wan-480p", tiny_folder("wan-480p", tmp_path / "model"), repository__base_clips=2)
    generator = Generator(recipe, Run(str(tmp_path / "run")), job="1")
    clips = base_clips(recipe, generator.backbone.base_sha256, [Prompt("p", "a person nods", "training")], "person")
    (earlier,) = generator.make(clips[:1])
    reused, new = generator.make([replace(clip, identity_id="ada", method="sft") for clip in clips])
    assert (reused.video_uri, reused.attempts) == (earlier.video_uri, 0)
    assert new.video_uri == f"personal/ada/{new.clip_id}.mp4"


def test_training_clips_are_shorter_and_evaluation_clips_stay_the_same(tmp_path) -> None:
    counts = {"repository__base_clips": 1, "repository__trained_clips": 1, "evaluation__clips": 1}
    full = tiny_recipe("wan-480p", tiny_folder("wan-480p", tmp_path / "model"), sampling__frames=9, **counts)
    short = full.with_overrides({"repository.frames": 5})
    Image.new("RGB", (48, 32)).save(tmp_path / "photo.png")
    ada = Identity("ada", "", ["photo.png"], "woman")
    prompts = [Prompt("p", "a person nods", "training")]

    def requests(recipe):
        return [
            *wanted.static_clips(recipe, "base", ada),
            *wanted.round_clips(recipe, "base", prompts, ada, None),
            *wanted.candidate_clips(recipe, "base", prompts, ada, None, step=1),
            *wanted.evaluation_clips(recipe, "base", prompts, "woman", "base", None, None),
        ]

    run = Run(str(tmp_path))
    clips = list(Generator(short, run, job="1").make(requests(short)))
    assert [len(read_clip(run.path(clip.video_uri))[0]) for clip in clips] == [5, 5, 5, 5, 9]
    assert storage.read_arrays(run.path(clips[1].still_uri))["latents"].shape[1] == 2
    assert [new == old for new, old in zip(requests(short), requests(full))] == [False] * 4 + [True]
    assert requests(full.with_overrides({"repository.frames": 13})) == requests(full)
    assert requests(full.with_overrides({"repository.frames": 6})) == requests(full), "rounded to latent frames"


@pytest.mark.slow
def test_a_clip_has_the_recipes_frame_rate(tmp_path) -> None:
    model = tiny_folder("wan-480p", tmp_path / "model")
    recipe = tiny_recipe("wan-480p", model, repository__base_clips=1, sampling__fps=11)
    run = Run(str(tmp_path / "run"))
    requests = base_clips(recipe, "base", [Prompt("p", "a person nods", "training")], "person")
    (clip,) = Generator(recipe, run, job="1").make(requests)
    assert read_clip(run.path(clip.video_uri))[1] == 11


def test_an_adapter_is_read_once_and_a_damaged_one_generates_no_clip(tmp_path) -> None:
    recipe = tiny_recipe("wan-480p", tiny_folder("wan-480p", tmp_path / "model"), repository__base_clips=3)
    run = Run(str(tmp_path / "run"))
    generator = Generator(recipe, run, job="1")
    uri = "training/ada/sft/adapter.safetensors"
    weights = adapters.to_bytes(published_lora(recipe), recipe.lora.rank, recipe.lora.alpha)
    sha256 = storage.write_bytes(run.path(uri), weights)
    shared = base_clips(recipe, "base", [Prompt("p", "a person nods", "training")], "person")
    clips = [replace(clip, identity_id="ada", adapter_uri=uri, adapter_sha256=sha256) for clip in shared]
    damage(run.path(uri))
    (failed,) = generator.make(clips[:1])
    assert "differs from the adapter that its training wrote" in failed.error
    storage.write_bytes(run.path(uri), weights)
    with mock.patch.object(storage, "read_bytes", wraps=storage.read_bytes) as read:
        assert [clip.error for clip in generator.make(clips[1:])] == [None, None]
    assert read.call_args_list.count(mock.call(run.path(uri))) == 1
