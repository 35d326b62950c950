"""Cutting the latents of a photo clip, which repeats one photo in every frame, equals encoding a shorter clip.

This holds because the VAEs are causal. The tests use tiny models of the production classes.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch

from magicid.clips.mp4 import inflate_photo
from magicid.models.backbones import load_backbone
from magicid.training.pairs import first_frames
from tests.tiny_models import tiny_hunyuan_folder, tiny_recipe, tiny_wan_folder


@pytest.fixture(scope="module", params=["hunyuan-480p", "wan-480p"])
def backbone(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    make = tiny_wan_folder if request.param.startswith("wan") else tiny_hunyuan_folder
    recipe = tiny_recipe(request.param, make(folder))
    return load_backbone(recipe, parts=("vae",))


def photo_latents(backbone, frames: int = 5) -> torch.Tensor:
    photo = np.random.default_rng(0).integers(0, 255, (40, 40, 3), dtype=np.uint8)
    return backbone.encode_video(inflate_photo(photo, frames, 32, 48)[None])[0]


def test_the_first_latents_of_a_photo_clip_are_a_shorter_photo_clip(backbone) -> None:
    long = photo_latents(backbone, 9)
    for frames in (1, 5):
        assert torch.allclose(first_frames(long, frames), photo_latents(backbone, frames), atol=1e-4)
    assert first_frames(long, 0) is long
