"""Fast mode, which samples in a few steps with a distillation LoRA, gives the clips of an independent reference loop.

It has two implementations: the endpoint's `BatchSampler` (the engine), and `backbone.sample` (the sampler of a run).
The models are tiny, and `with_fast` gives them a random distillation LoRA. Steering changes the latents between steps
to guide a clip toward a face. Strangers are people in a video who have no adapter.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from diffusers import WanTransformer3DModel
from safetensors.torch import save_file

from magicid.clips import distillation
from magicid.errors import BackboneError
from magicid.models.backbones import compiling, faster, load_backbone, pipeline
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.videos._generation.sampler import BatchSampler
from serve.schema import VideoRequest
from tests.distillation import PUBLISHED, reference_latents, with_fast
from tests.models.backbones.random_loras import trained_lora
from tests.serve.sampler_steps import Detector, finish
from tests.tiny_models import tiny_folder, tiny_recipe

PROMPT, SEED = "a man jumps", 7


class Family:
    """A narrow model with a stand-in distillation LoRA and two adapters, in an engine and in a run's sampler."""

    def __init__(self, name: str, folder: Path, **changes) -> None:
        plain = tiny_recipe(name, tiny_folder(name, folder / "model"), fast__strength=0.9, **changes)
        self.recipe = recipe = with_fast(plain, folder / "lora")
        self.states = [trained_lora(recipe, seed=seed)[1] for seed in (1, 2)]
        self.scale = recipe.lora.alpha / recipe.lora.rank
        served = load_backbone(recipe, only_clips=True)
        self.loras = [LoraWeights.from_published(state, recipe.lora.alpha, served.transformer) for state in self.states]
        self.engine = BatchSampler(served, max_batch=3, distillation=distillation.load(recipe, served.transformer))
        self.backbone = load_backbone(recipe, only_clips=True)
        self.backbone.load_distillation(distillation.load(recipe, self.backbone.transformer))
        size = recipe.sampling
        self.standard = VideoRequest(PROMPT, 5, size.height, size.width, 8, size.steps, size.guidance_scale, SEED)
        self.fast = replace(self.standard, quality="fast")


@pytest.fixture(scope="module", params=["wan-480p", "wan22-480p", "wan22-5b", "hunyuan-480p"])
def family(request, tmp_path_factory):
    return Family(request.param, tmp_path_factory.mktemp("fast"))


def assert_same(actual, expected):
    torch.testing.assert_close(actual, expected, atol=5e-5, rtol=0)


def test_the_engine_matches_the_reference_with_a_person_and_a_style(family):
    person = family.loras[0]
    style = family.loras[1].scaled(0.5)
    family.engine.admit("styled", family.fast, person, style)
    family.engine.admit("standard", family.standard, person)
    family.engine.admit("base", replace(family.fast, seed=8))
    made = finish(family.engine)
    weighted = [(family.states[0], family.scale), (family.states[1], 0.5 * family.scale)]
    expected = reference_latents(family.recipe, weighted, PROMPT, SEED)
    assert_same(made["styled"], expected)
    assert_same(made["base"], reference_latents(family.recipe, [], PROMPT, 8))

    undistilled = reference_latents(family.recipe.with_overrides({"fast.strength": 1e-9}), weighted, PROMPT, SEED)
    assert (expected - undistilled).abs().max() > 1e-3, "the comparison must notice a missing distillation LoRA"
    without_fast_mode = load_backbone(family.recipe.without_fast_mode())
    without_fast_mode.load_adapter(family.states[0])
    assert_same(made["standard"], without_fast_mode.sample([PROMPT], [SEED]))


def test_the_sampler_of_a_run_matches_the_reference_and_returns_to_standard(family):
    backbone = family.backbone
    backbone.load_adapter(family.states[0])
    before = backbone.sample([PROMPT], [SEED])
    clips = backbone.with_quality("fast").sample([PROMPT, PROMPT], [SEED, 8])
    for clip, seed in zip(clips.split(1), (SEED, 8)):
        assert_same(clip, reference_latents(family.recipe, [(family.states[0], family.scale)], PROMPT, seed))
    assert torch.equal(backbone.sample([PROMPT], [SEED]), before)


class Push:
    """Steering that records what it is given and moves the clip at every step but the last."""

    def __init__(self):
        self.seen = []

    def is_due(self, sigma):
        return sigma > 0

    def move(self, latents, clean, sigma):
        self.seen.append((sigma, latents, clean))
        return latents + 0.1 * clean


def test_steering_sees_the_predicted_clip_at_the_published_noise_levels(family):
    in_engine = Push()
    in_run = Push()
    family.engine.admit("v", family.fast, family.loras[0], steering=in_engine)
    family.backbone.load_adapter(family.states[0])
    expected = family.backbone.with_quality("fast").sample([PROMPT], [SEED], steering=[in_run])
    assert_same(finish(family.engine)["v"], expected)

    levels, adds_noise = PUBLISHED[family.recipe.backbone.kind]
    assert [sigma for sigma, _, _ in in_engine.seen] == pytest.approx(levels[1:])
    random = torch.Generator().manual_seed(SEED)
    (sigma, latents, clean) = in_engine.seen[0]
    noises = [torch.randn(latents.shape, generator=random) for _ in range(2)]
    assert_same(latents, (1 - sigma) * clean + sigma * noises[adds_noise])


def test_the_distillation_lora_applies_to_all_people_of_a_video(family, monkeypatch):
    """The expected clip comes from a model that has the stand-in in its weights, and a LoRA without effect."""
    monkeypatch.setattr(pipeline, "_face_detector", lambda folder, size, threshold: Detector(2))
    monkeypatch.setattr(pipeline, "resolve", Path)
    merged = load_backbone(family.recipe)
    lora = distillation.load(family.recipe, merged.transformer)
    for name, (down, up) in lora.tensors.items():
        merged.transformer.get_submodule(name).weight.data += lora.scale * up @ down
    merged.load_distillation(lora.scaled(0))
    wide = {"width": 96, "height": 32}
    people = family.states[:2]
    expected = merged.with_quality("fast").with_sampling(**wide).sample([PROMPT], [SEED], people=people)

    family.engine.admit("v", replace(family.fast, people=2, **wide), *family.loras[:2])
    assert_same(finish(family.engine)["v"], expected)
    fast = family.backbone.with_quality("fast").with_sampling(**wide)
    assert_same(fast.sample([PROMPT], [SEED], people=people), expected)


def test_strangers_equal_adapters_of_zeros_in_a_batch_with_an_ordinary_video(family, monkeypatch):
    monkeypatch.setattr(pipeline, "_face_detector", lambda folder, size, threshold: Detector(3))
    monkeypatch.setattr(pipeline, "resolve", Path)
    monkeypatch.setattr("magicid.models.backbones.people.LOOKS", (0.98,))  # Each detection decodes the clip.
    (person, style) = family.loras
    engine = family.engine
    wide = {"width": 96, "height": 32}
    fast = replace(family.fast, **wide)
    ordinary = replace(family.standard, **wide)
    engine.admit("zeros", replace(fast, people=3), person.scaled(0), person, person.scaled(0), style, steering=Push())
    engine.admit("ordinary", ordinary, person)
    expected = finish(engine)
    engine.admit("styled", replace(fast, people=1, strangers=(0, 2)), person, style, steering=Push())
    engine.admit("standard", replace(ordinary, people=1, strangers=(1, 2)), person)
    engine.admit("ordinary", ordinary, person)
    made = finish(engine)
    assert_same(made["styled"], expected["zeros"])
    assert_same(made["ordinary"], expected["ordinary"])
    backbone = family.backbone.with_sampling(**wide)
    assert_same(made["standard"], backbone.sample([PROMPT], [SEED], people=[family.states[0], None, None]))
    assert (made["standard"] - made["ordinary"]).abs().max() > 1e-3


@pytest.mark.slow
def test_compiled_blocks_switch_between_the_modes_and_fast_clips_skip_the_step_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(compiling, "COMPILER", "eager")
    monkeypatch.setattr(faster, "CACHE_THRESHOLD", 1e9)  # The cache would skip every step after the first.
    torch.compiler.reset()
    family = Family("wan-480p", tmp_path, backbone__compile=True, backbone__cache="first-block", sampling__steps=1)
    before = family.backbone.sample([PROMPT], [SEED])
    clip = family.backbone.with_quality("fast").sample([PROMPT], [SEED])
    assert_same(clip, reference_latents(family.recipe, [], PROMPT, SEED))
    assert_same(family.backbone.sample([PROMPT], [SEED]), before)
    with pytest.raises(BackboneError, match="call load_distillation"):
        load_backbone(family.recipe).with_quality("fast").sample([PROMPT], [SEED])


def test_an_extracted_lora_also_changes_biases_and_norms(tmp_path):
    """The file has the key layout of LightX2V's and FastWan's. The reference model has its changes in its weights."""
    plain = tiny_recipe("wan-480p", tiny_folder("wan-480p", tmp_path / "model"))
    model = WanTransformer3DModel.from_pretrained(tmp_path / "model" / "transformer").requires_grad_(False)
    tensors = {}
    for name, layer in {
        "blocks.0.self_attn.q": model.blocks[0].attn1.to_q,
        "blocks.1.ffn.2": model.blocks[1].ffn.net[2],
        "time_projection.1": model.condition_embedder.time_proj,
        "head.head": model.proj_out,
    }.items():
        down = 0.2 * torch.randn(4, layer.in_features)
        up = 0.2 * torch.randn(layer.out_features, 4)
        tensors |= {f"{name}.lora_down.weight": down, f"{name}.lora_up.weight": up}
        layer.weight += up @ down
    for name, parameter in {
        "blocks.0.self_attn.q.diff_b": model.blocks[0].attn1.to_q.bias,
        "blocks.0.self_attn.norm_k.diff": model.blocks[0].attn1.norm_k.weight,
        "blocks.1.norm3.diff": model.blocks[1].norm2.weight,
        "patch_embedding.diff_b": model.patch_embedding.bias,
    }.items():
        tensors[name] = 0.2 * torch.randn_like(parameter)
        parameter += tensors[name]
    (tmp_path / "lora").mkdir()
    save_file({f"diffusion_model.{key}": value for key, value in tensors.items()}, tmp_path / "lora" / "x.safetensors")
    model.save_pretrained(shutil.copytree(tmp_path / "model", tmp_path / "merged") / "transformer")
    merged = with_fast(tiny_recipe("wan-480p", tmp_path / "merged"), tmp_path / "zeros", size=0)
    person = trained_lora(plain)[1]

    recipe = plain.with_overrides({"fast.lora": str(tmp_path / "lora")})
    backbone = load_backbone(recipe)
    backbone.load_distillation(distillation.load(recipe, backbone.transformer))
    backbone.load_adapter(person)
    clip = backbone.with_quality("fast").sample([PROMPT], [SEED])
    assert_same(clip, reference_latents(merged, [(person, 2)], PROMPT, SEED))
