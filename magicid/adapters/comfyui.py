"""Convert adapters between diffusers' LoRA format and ComfyUI's.

ComfyUI uses the layer names from each model's original release and ignores all other names. kohya's trainers use the
same layers with a different spelling, which `restore` also reads.

One original layer can stack several diffusers modules, such as q, k and v. Their LoRAs are fused into a single LoRA
whose rank is the sum of their ranks: the A matrices are concatenated, and the B matrices form a block-diagonal matrix.
The weight update is exactly the same. Converting back drops the zero blocks.
"""

from __future__ import annotations

import json

import safetensors.torch
import torch
from torch import Tensor

from magicid import video_models
from magicid.adapters.versions import FINAL
from magicid.errors import AdapterError
from magicid.models.lora_formats import fitting, layer_names, parsing
from magicid.video_models.base import VideoModel

_MLP_RATIO = 4  # In HunyuanVideo, `proj_mlp` has this many times the rows of `to_q`.
_NOTE = "Makes AI-generated pictures of a real person: use it only for what that person has agreed to."


def convert(published: dict[str, Tensor], rank: int, alpha: float) -> dict[str, Tensor]:
    """Convert LoRA tensors from diffusers' format to ComfyUI's `lora_down.weight`, `lora_up.weight` and `alpha`.

    Args:
        published: `transformer.<module>.lora_A.weight` (rank, in) and `.lora_B.weight` (out, rank) of every module.
        alpha: The LoRA alpha. A module's weight changes by alpha / rank * B @ A.

    Raises:
        AdapterError: A tensor has no equivalent in ComfyUI's format. No tensor is ever silently dropped.
    """
    remaining = dict(published)
    converted = {}
    blocks = {name: layers for model in video_models.known().values() for name, layers in model.comfyui.items()}
    for block in sorted({".".join(name.split(".")[1:3]) for name in published}):
        kind, _, number = block.partition(".")
        original, layers = blocks.get(kind, ("", {}))
        for layer, parts in layers.items():
            loras = [_pop_lora(remaining, f"transformer.{block}.{part}") for part in parts]
            if not any(loras):
                continue
            down = torch.cat([lora[0] for lora in loras if lora])
            heights = [down.shape[1] * (_MLP_RATIO if part == "proj_mlp" else 1) for part in parts]
            ups = [lora[1] if lora else down.new_zeros(rows, 0) for lora, rows in zip(loras, heights, strict=True)]
            name = f"diffusion_model.{original}.{number}.{layer}"
            converted[f"{name}.lora_down.weight"] = down
            converted[f"{name}.lora_up.weight"] = torch.block_diag(*ups)
            converted[f"{name}.alpha"] = torch.tensor(alpha / rank * len(down))  # ComfyUI divides it by len(down)
    if remaining:
        raise AdapterError(
            f"{min(remaining)} has no equivalent in ComfyUI's LoRA format",
            "export an adapter that magicid trained; for an imported adapter, use the file that it came from",
        )
    return converted


def restore(original: dict[str, Tensor], model: VideoModel) -> dict[str, Tensor] | None:
    """Convert LoRA tensors from ComfyUI's or kohya's format to diffusers' names, with alpha / rank folded into B.

    This is the inverse of `convert`. To check a third-party file against a base model, use `lora_formats.read`.

    Args:
        original: Each layer's `lora_down.weight` or `lora_A.weight`, its `lora_up.weight` or `lora_B.weight`, and its
            `alpha` if that differs from the rank. Layer names may be ComfyUI's
            (`diffusion_model.double_blocks.0.img_attn_qkv`) or kohya's (`lora_unet_double_blocks_0_img_attn_qkv`).

    Returns:
        The tensors, without modules whose update is zero, or None if any layer is not a LoRA in this format.

    Raises:
        RuntimeError: The rows of a fused layer, such as qkv, cannot be split among its diffusers modules.
    """
    try:
        layers = parsing.group(original, {})
    except AdapterError:
        return None
    restored: dict[str, Tensor] = {}
    for layer in layers:
        modules = layer_names.diffusers_modules(layer.name, model)
        if not modules or "down" not in layer.tensors:
            return None
        outputs = len(layer.tensors["up"])
        inputs = layer.tensors["down"].shape[1]
        square = len(modules) - 1  # In a fused layer, all modules but the last are q, k and v.
        shapes = [(inputs, inputs)] * square + [(outputs - square * inputs, inputs)]
        restored |= fitting.convert(layer, modules, shapes)
    return {f"transformer.{name}": tensor for name, tensor in restored.items()}


def by_expert(published: dict[str, Tensor]) -> dict[str, dict[str, Tensor]]:
    """Split the tensors by transformer, because ComfyUI needs one LoRA file for each.

    Returns:
        `{"": published}` for a model with one transformer. For a model with two transformers (experts), the keys are
        "high-noise" and "low-noise", and the tensors of both are named with the prefix `transformer.`.
    """
    second = {name: tensor for name, tensor in published.items() if name.startswith("transformer_2.")}
    if not second:
        return {"": published}
    first = {name: tensor for name, tensor in published.items() if name not in second}
    return {
        "high-noise": first,
        "low-noise": {name.replace("transformer_2", "transformer", 1): tensor for name, tensor in second.items()},
    }


def base_model(published: dict[str, Tensor]) -> str | None:
    """Infer the public base model from the LoRA tensors' block names and hidden size, and return its name.

    Return None if no public model matches, as with the small models that are used for CPU tests.
    """
    experts = len(by_expert(published))
    for name, tensor in published.items():
        if name.endswith(".to_q.lora_A.weight"):
            block = name.split(".")[1]
            width = tensor.shape[1]
            models = [m for m in video_models.known().values() if block in m.comfyui and len(m.experts) == experts]
            return next((base.name for m in models for base in m.published if m.width(base.transformer) == width), None)
    return None


def to_bytes(
    published: dict[str, Tensor],
    rank: int,
    alpha: float,
    version: str,
    base: str | None = None,
    *,
    release: str = FINAL,
) -> bytes:
    """Convert LoRA tensors to ComfyUI's format and serialise them, with `metadata`, as a safetensors file.

    The output is deterministic. Raises AdapterError if a tensor has no equivalent in ComfyUI's format.
    """
    details = metadata(version, base or base_model(published), release)
    return safetensors.torch.save(convert(published, rank, alpha), metadata=details)


def metadata(version: str, base: str | None, release: str) -> dict[str, str]:
    """Return an exported file's metadata, which names the base model, version and release, but not the person."""
    details = {"adapter_version": version, "base_model": base or "unknown", "note": _NOTE, "release": release}
    return {"magicid": json.dumps(details, sort_keys=True)}  # safetensors writes several keys in random order.


def _pop_lora(tensors: dict[str, Tensor], module: str) -> tuple[Tensor, Tensor] | None:
    """Remove and return a module's A and B matrices, or return None if either is missing."""
    names = f"{module}.lora_A.weight", f"{module}.lora_B.weight"
    return (tensors.pop(names[0]), tensors.pop(names[1])) if tensors.keys() >= set(names) else None
