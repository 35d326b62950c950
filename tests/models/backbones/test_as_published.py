"""Sampling and text cleaning match the models' reference implementations, and VAE overflows are handled.

`folders` holds a tiny pipeline with random weights for each recipe. The training job samples with `backbone.sample`,
and the HTTP endpoint with `BatchSampler`.
"""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
import torch
from diffusers import UniPCMultistepScheduler
from diffusers.pipelines.wan.pipeline_wan import prompt_clean

from magicid.errors import GenerationError
from magicid.models.backbones import load_backbone
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.models.backbones.prompt_length import prompt_length
from magicid.videos._generation.sampler import BatchSampler
from serve.schema import VideoRequest
from tests.tiny_models import DEVICE, tiny_recipe

WAN = ["wan-480p", "wan22-480p", "wan22-5b"]


def request_for(backbone, seed=1, **changes):
    sampling = backbone.recipe.sampling
    sizes = (sampling.frames, sampling.height, sampling.width, sampling.fps)
    return VideoRequest("a man", *sizes, sampling.steps, sampling.guidance_scale, seed, **changes)


def run_to_end(sampler):
    samples = []
    while sampler.progress():
        samples += sampler.step()
    return {sample.key: sample for sample in samples}


@pytest.mark.parametrize("name", [*WAN, "hunyuan-480p"])
def test_four_steps_call_the_transformer_at_the_published_timesteps(folders, name):
    """The values are those that LightX2V's four-step LoRAs for Wan are trained on, at shift 5."""
    settings = {"sampling__shift": 5, "sampling__steps": 4, "sampling__guidance_scale": 1}
    backbone = load_backbone(tiny_recipe(name, folders[name], **settings))
    calls = []
    for expert in backbone.model.experts:
        getattr(backbone.pipeline, expert).register_forward_pre_hook(
            lambda module, args, kwargs, expert=expert: calls.append((expert, float(kwargs["timestep"].max()))),
            with_kwargs=True,
        )
    backbone.sample(["a man"], [1])
    sampler = BatchSampler(backbone, max_batch=1)
    sampler.admit("video", request_for(backbone))
    run_to_end(sampler)
    experts, timesteps = zip(*calls)
    assert timesteps == pytest.approx([1000, 937.5, 833.3, 625] * 2, abs=0.1)  # in the job, then in the endpoint
    assert experts == (("transformer",) * 2 + (backbone.model.experts[-1],) * 2) * 2


@pytest.mark.parametrize(("steps", "shift"), [(1, 5), (4, 5), (8, 3), (40, 12), (50, 5)])
def test_wan_has_the_noise_levels_of_the_scheduler_in_its_published_folder(folders, steps, shift):
    published = UniPCMultistepScheduler(prediction_type="flow_prediction", use_flow_sigmas=True, flow_shift=shift)
    published.set_timesteps(steps)
    recipe = tiny_recipe("wan-480p", folders["wan-480p"], sampling__shift=shift)
    scheduler = load_backbone(recipe, parts=("vae",)).new_scheduler()
    scheduler.set_timesteps(steps)
    # That scheduler spaces its levels down to 0.001 instead of 0, and the shift magnifies the difference.
    torch.testing.assert_close(scheduler.sigmas, published.sigmas, atol=0.001 * shift, rtol=0)


@pytest.mark.gpu
@pytest.mark.parametrize("name", ["wan22-480p", "hunyuan-480p"])
def test_a_bfloat16_transformer_leaves_latents_and_guidance_in_float32(folders, name):
    """Under a constant velocity, Euler steps from noise level 1 to 0 end at exactly the noise minus that velocity."""
    recipe = tiny_recipe(name, folders[name], backbone__dtype="bfloat16", sampling__steps=20)
    backbone = load_backbone(recipe, device=DEVICE)
    noise = torch.randn(1, *backbone.latent_shape(), generator=torch.Generator().manual_seed(1))
    velocity = torch.randn(noise.shape).bfloat16()
    for expert in backbone.model.experts:
        getattr(backbone.pipeline, expert).forward = lambda **inputs: (velocity.to(DEVICE),)
    torch.testing.assert_close(backbone.sample(["a man"], [1]).cpu(), noise - velocity.float(), atol=1e-5, rtol=0)


def test_wan_tokenizes_and_counts_the_cleaned_text(folders):
    """Wan's authors apply ftfy, resolve HTML entities twice and collapse whitespace."""
    recipe = tiny_recipe("wan-480p", folders["wan-480p"])
    backbone = load_backbone(recipe, parts=("text",))
    prompt = " a ｍａｎ，\n “nods” &amp;amp; cafÃ© "
    cleaned = 'a man, "nods" & café'
    tokenizer = type(backbone.pipeline.tokenizer)
    with mock.patch.object(tokenizer, "__call__", autospec=True, side_effect=tokenizer.__call__) as tokenize:
        backbone.encode_prompts([prompt])
    positive, negative = (call.args[1][0] for call in tokenize.call_args_list)
    assert positive == backbone.model.cleaned(prompt) == prompt_clean(prompt) == cleaned
    assert negative.startswith("色调艳丽,过曝,静态,")
    assert (negative.count(","), negative.count("，")) == (27, 0)
    assert prompt_length(recipe, prompt).tokens == len(backbone.pipeline.tokenizer.tokenize(cleaned))


@pytest.mark.gpu
def test_an_autoencoder_that_overflows_in_float16_runs_again_in_float32(folders):
    half, full = (
        load_backbone(
            tiny_recipe("hunyuan-480p", folders["hunyuan-480p"], backbone__dtype=dtype), parts=("vae",), device=DEVICE
        )
        for dtype in ("bfloat16", "float32")
    )
    vae = half.pipeline.vae
    for part in (vae.encoder, vae.decoder):
        weight = part.conv_in.conv.weight
        weight.copy_(weight.sign() * 6e4)  # The weights fit float16, but the layer's outputs do not.
    full.pipeline.vae.load_state_dict(vae.state_dict())
    frames = np.random.default_rng(0).integers(0, 256, (1, 5, 16, 16, 3), dtype=np.uint8)
    latents = torch.randn(1, 4, 2, 2, 2, generator=torch.Generator().manual_seed(0)).to(DEVICE)
    assert half.pixels(latents).isnan().any()
    assert full.decode(latents).std() > 1
    np.testing.assert_array_equal(half.decode(latents), full.decode(latents))
    torch.testing.assert_close(half.encode_video(frames), full.encode_video(frames))
    assert vae.dtype == torch.float16


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_non_finite_decoder_output_is_an_error_in_the_job_and_the_endpoint(folders, value):
    """NaN would become black frames, and infinity white ones."""
    backbone = load_backbone(tiny_recipe("hunyuan-480p", folders["hunyuan-480p"]))
    latents = torch.zeros(1, *backbone.latent_shape())
    with pytest.raises(GenerationError, match="input of the VAE's decoder"):
        backbone.decode(latents + value)
    backbone.pipeline.vae.decoder.conv_out.conv.bias[0] = value
    layer = "transformer.transformer_blocks.0.attn.to_q"
    state = {f"{layer}.lora_A.weight": torch.zeros(4, 24), f"{layer}.lora_B.weight": torch.zeros(24, 4)}
    lora = LoraWeights.from_published(state, 4, backbone.transformer)
    with (
        mock.patch("magicid.models.backbones.pipeline._face_detector"),
        mock.patch("magicid.models.backbones.pipeline.resolve"),
    ):
        with pytest.raises(GenerationError, match="decoder returned NaN or infinite"):
            backbone.sample(["a man"], [1], people=[state, state])
        sampler = BatchSampler(backbone, max_batch=2)
        request = request_for(backbone)
        sampler.admit("two people", request_for(backbone, people=2), lora, lora)
    with pytest.raises(GenerationError, match="decoder returned NaN or infinite"):
        sampler.decode_all([(latents, request)])
    sampler.admit("plain", request)
    samples = run_to_end(sampler)
    assert "decoder returned NaN or infinite" in str(samples["two people"].error)
    assert samples["plain"].error is None
