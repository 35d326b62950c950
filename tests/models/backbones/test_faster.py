"""A recipe's speed and memory optimizations take effect and barely change the results.

`folders` holds a tiny pipeline with random weights for each recipe. `only_clips=True` loads a model for inference only,
which allows the optimizations that training cannot use.
"""

from __future__ import annotations

import functools
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch._dynamo import lookup_backend

from magicid import recipe
from magicid.errors import BackboneError, RecipeError
from magicid.models.backbones import compiling, faster, load_backbone
from magicid.models.backbones.denoising import ForwardPass
from magicid.models.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.models.backbones.people import TokenAssignment
from magicid.recipe.video import ATTENTION
from magicid.training import lora
from tests.models.backbones.random_loras import published_lora
from tests.tiny_models import DEVICE, ROUNDING, tiny_recipe

PROMPT = ["a man jumps"]


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.parametrize(("name", "threshold"), [("hunyuan-480p", 0.2), ("wan22-480p", faster.CACHE_THRESHOLD)])
def test_a_cached_clip_takes_fewer_blocks_and_differs_little(
    folders: dict[str, Path], monkeypatch: pytest.MonkeyPatch, name: str, threshold: float
) -> None:
    """Random weights change more from step to step than trained ones, so HunyuanVideo gets another threshold here."""
    monkeypatch.setattr(faster, "CACHE_THRESHOLD", threshold)

    def sampled(cache: str, steps: int, **options: Any) -> tuple[torch.Tensor, float]:
        """Return the sampled latents and how often the last block's attention ran per step."""
        settings = tiny_recipe(name, folders[name], sampling__steps=steps, backbone__cache=cache)
        backbone = load_backbone(settings, parts=("transformer", "text"), device=DEVICE, **options)
        backbone.with_sampling(steps=2).sample(PROMPT, [1])  # An earlier clip must leave no cached state.
        calls = []
        for expert in backbone.model.experts:
            last = list(getattr(backbone.pipeline, expert).children())
            blocks = [part for part in last if isinstance(part, torch.nn.ModuleList)][-1]
            next(blocks[-1].children() if name.startswith("hun") else iter([blocks[-1].attn1])).register_forward_hook(
                lambda *_: calls.append(1)
            )
        return backbone.sample(PROMPT, [0]), len(calls) / steps

    exact, blocks = sampled("", 50, only_clips=True)
    cached, fewer = sampled("first-block", 50, only_clips=True)
    assert fewer < 0.9 * blocks
    assert 0 < (cached - exact).norm() < 0.05 * exact.norm()
    monkeypatch.setattr(faster, "CACHE_THRESHOLD", math.inf)  # A cache would now skip every step that it can.
    assert sampled("first-block", 4)[1] == blocks  # A trainable backbone does not cache.


@pytest.mark.slow
def test_the_negative_prompt_does_not_reuse_the_prompts_cached_step(folders, monkeypatch):
    monkeypatch.setattr(faster, "CACHE_THRESHOLD", math.inf)  # A cache now skips every pass but its first.

    def first_step(cache):
        settings = tiny_recipe("wan-480p", folders["wan-480p"], sampling__steps=1, backbone__cache=cache)
        return load_backbone(settings, parts=("transformer", "text"), only_clips=True).sample(PROMPT, [0])

    torch.testing.assert_close(first_step("first-block"), first_step(""))


@pytest.mark.gpu
@pytest.mark.parametrize(
    ("name", "others"),
    [
        pytest.param("hunyuan-480p", {}, marks=pytest.mark.soak),
        pytest.param("hunyuan-480p", {"backbone__cache": "first-block"}, marks=pytest.mark.slow),
        pytest.param("wan-480p", {"backbone__storage_dtype": "float8"}, marks=pytest.mark.slow),
    ],
)
def test_compiled_blocks_make_the_same_clip_with_one_adapter_after_another(
    folders: dict[str, Path], monkeypatch: pytest.MonkeyPatch, name: str, others: dict[str, Any]
) -> None:
    """On the CPU, the traced graph runs uncompiled, because compiling would take minutes."""
    graphs = []
    generate = lookup_backend(compiling.COMPILER)

    def compiler(graph: torch.fx.GraphModule, inputs: list[Any]) -> Any:
        graphs.append(graph)
        return graph.forward if DEVICE.type == "cpu" else generate(graph, inputs)

    monkeypatch.setattr(compiling, "COMPILER", compiler)
    plain, compiled = (
        load_backbone(
            tiny_recipe(name, folders[name], backbone__compile=compile, **others), device=DEVICE, only_clips=True
        )
        for compile in (False, True)
    )
    counts = []
    for seed in (1, 2):
        for backbone in (plain, compiled):
            backbone.load_adapter(published_lora(plain.recipe, seed=seed, rank=4))
        torch.testing.assert_close(compiled.sample(PROMPT, [5]), plain.sample(PROMPT, [5]), atol=10 * ROUNDING, rtol=0)
        counts.append(len(graphs))
    assert counts[0] == counts[1] > 0


@pytest.mark.slow
def test_blocks_stay_whole_before_and_after_a_video_of_two_people(folders, monkeypatch):
    graphs = []
    calls = []

    def counting_compiler(graph, inputs):
        graphs.append(graph)
        return lambda *arguments: calls.append(graph) or graph(*arguments)

    torch.compiler.reset()
    monkeypatch.setattr(compiling, "COMPILER", counting_compiler)
    backbone = load_backbone(tiny_recipe("wan-480p", folders["wan-480p"], backbone__compile=True), only_clips=True)
    latents = torch.randn(1, *backbone.latent_shape())
    inputs = latents, torch.tensor([0.5]), backbone.encode_prompts(PROMPT), torch.tensor([5.0])
    two_people = TokenAssignment.of(np.arange(len(backbone.token_grid())) % 3, 2, backbone.device)
    counts = []
    for assignment in (two_people, None, two_people, None):
        calls.clear()
        with torch.inference_mode():
            ForwardPass(*inputs, loras=[()], apart=[assignment], first_frames=[None]).run(backbone)
        counts.append(len(calls))
    blocks = len(backbone.transformer.blocks)
    assert counts == [0, blocks, 0, blocks]
    assert len(graphs) == 1


@functools.cache
def sample_with_attention(attention: str) -> torch.Tensor:
    changes = {"backbone.dtype": "bfloat16", "sampling.steps": 3, "sampling.frames": 5, "rewards.semantics_frames": 5}
    settings = recipe.load("face-world", {**changes, "backbone.attention": attention})
    return load_backbone(settings, parts=("transformer", "text"), device=DEVICE, only_clips=True).sample(PROMPT, [5])


@pytest.mark.gpu
@pytest.mark.parametrize("attention", [name for name in ATTENTION if not name.endswith("hub")])  # no downloads
def test_attention_backends_make_nearly_the_same_clip(attention: str) -> None:
    """Use the bundled model, whose head size is supported by all kernels."""
    if DEVICE.type == "cpu" and attention not in ("native", "_native_math", "flex"):
        pytest.skip("this attention backend needs a GPU")  # These kernels are CUDA-only.
    try:
        clip = sample_with_attention(attention)
    except BackboneError as error:
        if attention.startswith(("native", "_native", "flex")):  # PyTorch's own backends are always installed.
            raise
        pytest.skip(str(error))  # its package is not installed; `make test-gpu` prints which
    usual = sample_with_attention("")
    assert (clip - usual).norm() < 0.05 * usual.norm()


def test_an_unusable_attention_backend_is_rejected(folders: dict[str, Path]) -> None:
    name = "hunyuan-480p"
    with pytest.raises(BackboneError, match=r"backbone.attention = 'sage' cannot be used here"):
        load_backbone(tiny_recipe(name, folders[name], backbone__attention="sage"), only_clips=True)
    # Training ignores this forward-only backend.
    load_backbone(tiny_recipe(name, folders[name], backbone__attention="sage"))
    with pytest.raises(RecipeError, match="attention"):
        recipe.load(name, {"backbone.attention": "fast"})


@pytest.mark.gpu
@pytest.mark.parametrize("name", ["hunyuan-480p", "wan22-480p"])
def test_a_float8_base_model_trains_and_serves(folders: dict[str, Path], name: str) -> None:
    """Rounding to 8 bits changes weights by 3% on average, and must change gradients and clips by little more."""
    settings = [tiny_recipe(name, folders[name], backbone__storage_dtype=dtype) for dtype in ("", "float8")]
    gradients = []
    velocities = []
    clips = []
    sizes = []
    for variant in settings:
        backbone = load_backbone(variant, parts=("transformer", "text"), device=DEVICE, expert=0)
        transformer = backbone.transformer
        sizes.append(sum(tensor.nbytes for tensor in transformer.parameters()))
        lora.attach(transformer, backbone.lora_target_modules(), 4, 8)
        random = torch.Generator().manual_seed(0)
        for parameter in lora.parameters(transformer, lora.POLICY).values():
            parameter.data = 0.1 * torch.randn(parameter.shape, generator=random).to(DEVICE)
        latents = torch.randn((1, *backbone.latent_shape()), generator=random).to(DEVICE)
        text = backbone.encode_prompts(PROMPT)
        backbone.predict_velocity(latents, torch.tensor([0.95]), text, 6.0).square().mean().backward()
        gradients.append(torch.cat([p.grad.flatten() for p in lora.parameters(transformer, lora.POLICY).values()]))

        backbone = load_backbone(variant, parts=("transformer", "text"), device=DEVICE)
        state = published_lora(settings[0], seed=1, rank=4)
        rows = MixedLora(backbone.transformer, ".*")
        rows.set_rows([[LoraWeights.from_published(state, 8, backbone.transformer)]])
        with torch.no_grad():
            velocities.append(backbone.predict_velocity(latents, torch.tensor([0.95]), text, 6.0))
        backbone = load_backbone(variant, parts=("transformer", "text"), device=DEVICE)
        for seed in (2, 3):  # Load a new adapter, then copy another one over it.
            backbone.load_adapter(published_lora(settings[0], seed=seed, rank=4))
            clips.append(backbone.sample(PROMPT, [7]))
    assert sizes[1] < 0.8 * sizes[0]
    for exact, rounded in (gradients, velocities, clips[::2], clips[1::2]):
        assert 0 < (rounded - exact).norm() < 0.15 * exact.norm()


def test_a_run_can_resume_with_different_kernels(tmp_path: Path) -> None:
    """Compilation and the attention backend affect only rounding, whereas the step cache changes the clips."""
    plain = recipe.load("hunyuan-480p")
    recipe_file = tmp_path / "own.toml"
    assert recipe.load("hunyuan-480p", {"backbone.compile": True}).content_sha256 == plain.content_sha256
    assert recipe.load("hunyuan-480p", {"backbone.cache": "first-block"}).content_sha256 != plain.content_sha256
    recipe_file.write_text(plain.to_toml().replace("[backbone]", '[backbone]\ncache = "first-block"'))
    assert recipe.load(str(recipe_file), {"backbone.cache": ""}).explicit()["backbone.cache"] == ""


def test_recipes_without_these_keys_keep_their_clips() -> None:
    """Unused settings must not appear in clip ids or in stored recipes."""
    plain = recipe.load("hunyuan-480p")
    assert not set(recipe.SAVINGS) & (plain.backbone.model_dump().keys() | plain.backbone.of_clips().keys())
    used = recipe.load("hunyuan-480p", {"backbone.compile": True, "backbone.attention": "_native_cudnn"})
    assert used.backbone.of_clips() == plain.backbone.of_clips()
    assert (
        recipe.load("hunyuan-480p", {"backbone.cache": "first-block"}).backbone.of_clips() != plain.backbone.of_clips()
    )
