"""Fast mode with a LoRA in the published layout, beside a person's adapter, against a plain loop on merged weights."""

import shutil
from dataclasses import replace

import pytest
import torch
from diffusers import WanTransformer3DModel

from magicid.clips import distillation
from magicid.models.backbones import load_backbone
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.videos._generation.request import VideoRequest
from magicid.videos._generation.sampler import BatchSampler
from tests.distillation import reference_latents, with_fast
from tests.models.backbones.random_loras import published_lora
from tests.published_distillation import write_and_merge
from tests.tiny_models import tiny_folder, tiny_recipe

PROMPT = "a man jumps"
SEED = 3
PERSON_SCALE = 2  # alpha / rank of the tiny recipe
# The tolerances are fractions of the distillation LoRA's whole effect.
PRECISIONS = {
    "float32": ({}, 1e-5),
    "bfloat16": ({"backbone.dtype": "bfloat16"}, 0.03),
    "float8": ({"backbone.dtype": "bfloat16", "backbone.storage_dtype": "float8"}, 0.06),
}


@pytest.fixture(scope="module")
def case(tmp_path_factory):
    """Return the recipe, a person's adapter, and a function that gives the relative error of their fast latents."""
    folder = tmp_path_factory.mktemp("published")
    recipe = tiny_recipe("wan-480p-fast", tiny_folder("wan-480p", folder / "model"), fast__lora=str(folder / "lora"))
    person = published_lora(recipe)
    transformer = WanTransformer3DModel.from_pretrained(folder / "model/transformer")
    write_and_merge(transformer, folder / "lora/lora.safetensors")
    transformer.save_pretrained(shutil.copytree(folder / "model", folder / "merged") / "transformer")
    undistilled = with_fast(recipe, folder / "zeros", size=0)
    merged = undistilled.with_overrides({"backbone.path": str(folder / "merged")})
    expected = {scale: reference_latents(merged, [(person, PERSON_SCALE * scale)], PROMPT, SEED) for scale in (1, 1.5)}
    effect = (expected[1] - reference_latents(undistilled, [(person, PERSON_SCALE)], PROMPT, SEED)).norm()
    return recipe, person, lambda latents, scale=1: float((latents.cpu() - expected[scale]).norm() / effect)


@pytest.mark.parametrize("precision", PRECISIONS)
def test_the_jobs_fast_clip_equals_the_merged_model_and_leaves_standard_clips_unchanged(case, precision):
    recipe, person, error_of = case
    changes, tolerance = PRECISIONS[precision]
    recipe = recipe.with_overrides(changes)
    backbone = load_backbone(recipe, only_clips=True)
    backbone.load_distillation(distillation.load(recipe, backbone.transformer))
    backbone.load_adapter(person)
    standard = backbone.sample([PROMPT], [SEED])
    assert error_of(backbone.with_quality("fast").sample([PROMPT], [SEED])) < tolerance
    assert torch.equal(standard, backbone.sample([PROMPT], [SEED]))


@pytest.mark.parametrize("precision", PRECISIONS)
def test_a_served_fast_video_equals_the_merged_model_after_four_passes(case, precision):
    recipe, person, error_of = case
    changes, tolerance = PRECISIONS[precision]
    recipe = recipe.with_overrides(changes)
    backbone = load_backbone(recipe, only_clips=True)
    sampler = BatchSampler(backbone, max_batch=1, distillation=distillation.load(recipe, backbone.transformer))
    lora = LoraWeights.from_published(person, recipe.lora.alpha, backbone.transformer)
    keys = ("frames", "height", "width", "fps", "steps", "guidance_scale")
    request = VideoRequest(PROMPT, seed=SEED, quality="fast", **{key: getattr(recipe.sampling, key) for key in keys})
    passes = []
    backbone.transformer.register_forward_hook(lambda *_: passes.append(1))
    for scale in (1, 1.5):
        passes.clear()
        sampler.admit("video", replace(request, lora_scale=scale), lora)
        (sample,) = [sample for _ in range(4) for sample in sampler.step()]
        assert error_of(sample.latents, scale) < tolerance
        assert len(passes) == 4
