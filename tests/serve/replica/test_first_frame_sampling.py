"""A narrow Wan 2.2 5B that starts from a frame equals diffusers' image-to-video pipeline, alone and in a batch."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from diffusers import FirstBlockCacheConfig, FlowMatchEulerDiscreteScheduler, WanImageToVideoPipeline, WanPipeline
from PIL import Image

from magicid import recipe as recipes
from magicid.clips import distillation
from magicid.errors import BackboneError
from magicid.models.backbones import faster, load_backbone
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.videos._generation.sampler import BatchSampler
from serve.schema import VideoRequest
from tests.distillation import with_fast
from tests.models.backbones.random_loras import trained_lora
from tests.serve.sampler_steps import finish
from tests.tiny_models import tiny_folder, tiny_recipe

REQUEST = VideoRequest("a man jumps", 9, 32, 64, 24, 5, 5.0, 7)
FRAME, OTHER_FRAME = np.random.default_rng(0).integers(0, 256, (2, 32, 64, 3), dtype=np.uint8)
assert_close = partial(torch.testing.assert_close, atol=2e-5, rtol=0)


@pytest.fixture(scope="module")
def recipe(tmp_path_factory):
    root = tmp_path_factory.mktemp("first-frame")
    changes = {"sampling__frames": 9, "sampling__steps": 5, "lora__alpha": 4}
    return with_fast(tiny_recipe("wan22-5b", tiny_folder("wan22-5b", root / "model"), **changes), root / "fast")


@pytest.fixture(scope="module")
def backbone(recipe):
    loaded = load_backbone(recipe)
    loaded.load_distillation(distillation.load(recipe, loaded.transformer))
    return loaded


def plain(recipe, request, frame, state=None, cache=None):
    """Generate latents with diffusers alone, at the noise levels of Wan's authors."""
    pipeline = (WanPipeline if frame is None else WanImageToVideoPipeline).from_pretrained(recipe.backbone.path)
    pipeline.set_progress_bar_config(disable=True)
    pipeline.scheduler = scheduler = FlowMatchEulerDiscreteScheduler(shift=recipe.sampling.shift)
    scheduler.set_timesteps = partial(scheduler.set_timesteps, sigmas=np.linspace(1, 0, request.steps + 1)[:-1])
    if state:
        pipeline.load_lora_weights(dict(state))
    if cache:
        pipeline.transformer.enable_cache(cache)
    return pipeline(
        **({} if frame is None else {"image": Image.fromarray(frame)}),
        prompt=request.prompt,
        negative_prompt=recipe.sampling.negative_prompt,
        height=32,
        width=64,
        num_frames=9,
        num_inference_steps=request.steps,
        guidance_scale=request.guidance_scale,
        max_sequence_length=16,
        generator=torch.Generator().manual_seed(request.seed),
        output_type="latent",
    ).frames


def test_clips_from_a_frame_and_from_text_equal_diffusers(recipe, backbone) -> None:
    animated, from_text = backbone.sample([REQUEST.prompt] * 2, [7, 7], first_frames=[FRAME, None]).split(1)
    assert_close(animated, plain(recipe, REQUEST, FRAME))
    assert_close(from_text, plain(recipe, REQUEST, None))
    assert (animated - from_text)[:, :, 1:].abs().max() > 2e-3


def test_videos_with_and_without_a_first_frame_share_the_endpoints_batch(recipe, backbone) -> None:
    served = load_backbone(recipe)
    state = trained_lora(recipe, seed=1, rank=4)[1]
    timesteps = []
    served.transformer.register_forward_pre_hook(
        lambda module, args, kwargs: timesteps.append(kwargs["timestep"].shape), with_kwargs=True
    )
    sampler = BatchSampler(served, max_batch=4, distillation=distillation.load(recipe, served.transformer))
    lora = LoraWeights.from_published(state, recipe.lora.alpha, served.transformer)
    videos = {
        "text": (replace(REQUEST, prompt="a woman talks", seed=1, steps=6), None, state),
        "frame": (REQUEST, FRAME, state),
        "unguided": (replace(REQUEST, seed=2, guidance_scale=1.0), OTHER_FRAME, None),
    }
    for key, (request, frame, adapter) in videos.items():
        sampler.admit(key, request, lora if adapter else None, first_frame=frame)
        assert sampler.step() == []
    sampler.admit("fast", replace(REQUEST, quality="fast"), first_frame=FRAME)
    latents = finish(sampler)

    for key, video in videos.items():
        assert_close(latents[key], plain(recipe, *video))
    assert_close(latents["fast"], backbone.with_quality("fast").sample([REQUEST.prompt], [7], first_frames=[FRAME]))
    assert_close(latents["fast"][:, :, :1], backbone.encode_first_frame(FRAME))
    assert timesteps[0] == (1,)  # Text alone needs only one timestep per clip.
    assert (4, len(served.token_grid())) in timesteps


def test_the_step_cache_skips_the_same_steps_as_in_diffusers(recipe, backbone, monkeypatch) -> None:
    monkeypatch.setattr(faster, "CACHE_THRESHOLD", 0.5)
    cached = load_backbone(recipe.with_overrides({"backbone.cache": "first-block"}), only_clips=True)
    latents = cached.sample([REQUEST.prompt], [7], first_frames=[FRAME])
    assert_close(latents, plain(recipe, REQUEST, FRAME, cache=FirstBlockCacheConfig(threshold=0.5)))
    assert (latents - backbone.sample([REQUEST.prompt], [7], first_frames=[FRAME])).abs().max() > 1e-3


def test_steering_sees_the_given_frame_and_cannot_change_it(backbone) -> None:
    predictions = []

    def move(latents, clean, sigma):
        predictions.append(clean)
        return latents + 1

    steering = SimpleNamespace(is_due=lambda sigma: sigma > 0, move=move)
    latents = backbone.sample([REQUEST.prompt], [7], steering=[steering], first_frames=[FRAME])
    assert len(predictions) == 4
    for clip in (*predictions, latents):
        assert_close(clip[:, :, :1], backbone.encode_first_frame(FRAME))


def test_only_models_that_were_trained_for_it_take_a_first_frame() -> None:
    names = ["demo", "face-world", "hunyuan-480p", "wan-480p", "wan22-480p", "wan22-5b"]
    assert [name for name in names if recipes.load(name).backbone.why_no_first_frame() is None] == ["demo", "wan22-5b"]
    with pytest.raises(BackboneError, match="cannot start from a photo"):
        load_backbone(recipes.load("face-world"), parts=("vae",)).encode_first_frame(FRAME)


def test_a_frame_of_another_size_leaves_the_batch_unchanged(recipe) -> None:
    sampler = BatchSampler(load_backbone(recipe), max_batch=1)
    with pytest.raises(BackboneError, match=r"not uint8 \(32, 64, 3\)"):
        sampler.admit("narrow", REQUEST, first_frame=FRAME[:, :32])
    assert sampler.progress() == {}
