"""Running out of GPU memory stops the generator without failing the clip."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest
import torch

from magicid.clips.generation import Generator
from magicid.clips.wanted import base_clips
from magicid.errors import GpuMemoryError
from magicid.runs.directory import Run
from magicid.schema import Prompt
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
