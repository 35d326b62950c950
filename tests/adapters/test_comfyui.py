"""Tests that an exported LoRA changes the original model's weights exactly as the published one does in diffusers.

Modules have the published models' sizes, on the meta device; diffusers' checkpoint converters define
which rows of an original layer belong to which module.
"""

from __future__ import annotations

import functools
import json
from typing import Any

import pytest
import safetensors
import torch
from diffusers import HunyuanVideoTransformer3DModel, WanTransformer3DModel
from diffusers.loaders import single_file_utils

from magicid import recipe, video_models
from magicid.adapters import comfyui
from magicid.errors import AdapterError
from magicid.training import lora

RANK, ALPHA = 2, 3.0
MODELS = {
    "hunyuan-480p": (
        lambda: HunyuanVideoTransformer3DModel(num_layers=2, num_single_layers=1),
        single_file_utils.convert_hunyuan_video_transformer_to_diffusers,
    ),
    "wan-480p": (
        lambda: WanTransformer3DModel(num_layers=1),
        single_file_utils.convert_wan_transformer_to_diffusers,
    ),
}


@functools.cache
def published(name: str, **changes: str) -> dict[str, torch.Tensor]:
    """Return random LoRA tensors for every module that the recipe adapts. Tests share them and must not change them."""
    make, _ = MODELS[name]
    settings = recipe.load(name, {f"lora.{key}": value for key, value in changes.items()})
    with torch.device("meta"):
        transformer = make()
        modules = video_models.get(settings.backbone.kind).lora_target_modules(settings.lora)
        lora.attach(transformer, modules, RANK, ALPHA)
    random = torch.Generator().manual_seed(0)
    return {
        f"transformer.{key}": torch.randn(parameter.shape, generator=random)
        for key, parameter in lora.parameters(transformer, lora.POLICY).items()
    }


def apply_update(scale: float, up: torch.Tensor, down: torch.Tensor) -> torch.Tensor:
    """Apply a weight update to three fixed inputs, and return the outputs as the columns of an (out, 3) tensor."""
    inputs = torch.randn(down.shape[1], 3, generator=torch.Generator().manual_seed(1))
    return scale * up @ (down @ inputs)


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("hunyuan-480p", {}),
        ("hunyuan-480p", {"blocks": "double"}),
        ("hunyuan-480p", {"layers": "all"}),
        ("wan-480p", {}),
        ("wan-480p", {"layers": "all"}),
    ],
)
def test_the_original_layers_change_as_the_modules_do(name: str, changes: dict[str, Any]) -> None:
    tensors = published(name, **changes)
    converted = comfyui.convert(tensors, RANK, ALPHA)
    original = {}
    for key, alpha in converted.items():
        if key.endswith(".alpha"):
            layer = key.removesuffix(".alpha")
            up = converted[f"{layer}.lora_up.weight"]
            down = converted[f"{layer}.lora_down.weight"]
            scale = float(alpha) / len(down)  # as ComfyUI computes it
            original[f"{layer.removeprefix('diffusion_model.')}.weight"] = apply_update(scale, up, down)
    assert 3 * len(original) == len(converted)
    modules = MODELS[name][1](original)
    for key, up in tensors.items():
        if key.endswith(".lora_B.weight"):
            module = key.removesuffix(".lora_B.weight")
            down = tensors[key.replace("lora_B", "lora_A")]
            actual = modules.pop(f"{module.removeprefix('transformer.')}.weight")
            torch.testing.assert_close(actual, apply_update(ALPHA / RANK, up, down))
    assert all(not module.any() for module in modules.values())  # The other modules of a fused layer must not change.


@pytest.mark.parametrize(
    "name",
    [
        "extended_tokens",
        "transformer.transformer_blocks.0.norm1.linear.lora_A.weight",
        "transformer.transformer_blocks.0.attn.to_q.lora_magnitude_vector",
        "transformer.proj_out.lora_A.weight",
        "transformer.single_transformer_blocks.7.proj_out.lora_A.weight",  # without its B
    ],
)
def test_an_unconvertible_tensor_raises_instead_of_being_dropped(name: str) -> None:
    with pytest.raises(AdapterError, match=name):
        comfyui.convert({**published("hunyuan-480p"), name: torch.ones(2, 2)}, RANK, ALPHA)


def test_the_file_names_base_and_version_and_is_deterministic() -> None:
    tensors = published("wan-480p")
    data = comfyui.to_bytes(tensors, RANK, ALPHA, "0123456789ab")
    assert comfyui.to_bytes(dict(reversed(tensors.items())), RANK, ALPHA, "0123456789ab") == data
    header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
    details = json.loads(header["__metadata__"]["magicid"])
    assert (details["base_model"], details["adapter_version"]) == ("Wan 2.1 14B", "0123456789ab")
    assert safetensors.torch.load(data).keys() == comfyui.convert(tensors, RANK, ALPHA).keys()


def test_a_base_of_another_width_has_no_name() -> None:
    assert comfyui.base_model(published("hunyuan-480p")) == "HunyuanVideo"
    assert comfyui.base_model({"transformer.transformer_blocks.0.attn.to_q.lora_A.weight": torch.ones(2, 96)}) is None


def test_two_experts_are_two_files_of_one_base() -> None:
    one = published("wan-480p")
    two = {name.replace("transformer.", "transformer_2.", 1): 2 * tensor for name, tensor in one.items()}
    assert comfyui.base_model({**one, **two}) == "Wan 2.2 A14B"
    parts = comfyui.by_expert({**one, **two})
    assert list(parts) == ["high-noise", "low-noise"]
    for name, tensor in one.items():
        assert torch.equal(parts["high-noise"][name], tensor)
        assert torch.equal(parts["low-noise"][name], 2 * tensor)
