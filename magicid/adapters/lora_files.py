"""Import third-party LoRA files, such as a style or a few-step LoRA, as adapters that the endpoint can serve."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import diffusers
import safetensors.torch
import torch
from peft.utils.other import get_pattern_key
from torch import Tensor, nn

from magicid import adapters, storage, video_models
from magicid.adapters import AdapterManifest, AdapterRef, comfyui
from magicid.backbones import base_sha256
from magicid.backbones.experts import Experts
from magicid.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.errors import AdapterError
from magicid.models.locations import resolve
from magicid.recipe import Recipe
from magicid.training.checkpoint import safetensors_metadata
from magicid.video_models.base import VideoModel

_METADATA = "lora_adapter_metadata"  # where diffusers keeps rank and alpha in a file


def add(run: str, name: str, files: Sequence[str], recipe: Recipe, *, owner: str = "", consent: str = "") -> AdapterRef:
    """Check LoRA files against the recipe's base model and publish them as one adapter.

    Args:
        name: The adapter's name, which follows the rules for identity ids. The files become its newest version.
        files: safetensors files with the tensor names of diffusers, ComfyUI or kohya's trainers. If the model has two
            transformers (experts), a single file is applied to both. With two files, the first is for the high-noise
            expert and the second for the low-noise expert.
        owner: The tenant that owns the adapter, or `*` to let every tenant use it.
        consent: The reference to the consent of the person whom the adapter shows.

    Raises:
        AdapterError: A file is not safetensors, does not fit this model or has no effect, or the name belongs to
            another owner or to a person who withdrew consent or was deleted.
        BackboneError, StorageError: The base model or a file cannot be read.
    """
    name = adapters.check_may_enter(run, name, owner, consent)
    model = video_models.get(recipe.backbone.kind)
    if not 1 <= len(files) <= len(model.experts):
        raise AdapterError(f"{model.title} cannot take {len(files)} files", f"give at most {len(model.experts)}")
    parts = [_read_lora_file(file, model) for file in files]
    tensors = dict(parts[0])
    if not any(key.startswith(f"{part}.") for part in model.experts[1:] for key in tensors):
        for expert, other in zip(model.experts[1:], parts[1:] or parts):
            tensors |= {key.replace(model.experts[0], expert, 1): tensor for key, tensor in other.items()}
    if not any(tensor.any() for key, tensor in tensors.items() if ".lora_A." not in key):
        problem = f"{' and '.join(files)} would change nothing: there is no LoRA in it, or one that is all zeros"
        raise AdapterError(problem, "use the file from a finished training run")
    tensors, rank = _pad_to_max_rank(tensors)
    transformer = _meta_transformer(recipe, model)
    MixedLora(transformer, ".*").check(LoraWeights.from_published(tensors, rank, transformer))
    manifest = AdapterManifest(base_sha256(recipe), "", rank, rank, owner=owner, consent=consent)
    return adapters.publish(run, name, adapters.to_bytes(tensors, rank, rank), manifest)


def _read_lora_file(file: str, model: VideoModel) -> dict[str, Tensor]:
    """Read a LoRA file into diffusers' tensor names. Its scale is folded in, so each module adds `B @ A @ x + bias`."""
    data = storage.read_bytes(file)
    try:
        stored = safetensors.torch.load(data)
        if any("dora_scale" in key for key in stored):  # diffusers would silently drop these tensors.
            raise ValueError("it is a DoRA")
        settings = json.loads(safetensors_metadata(data).get(_METADATA, "{}"))
        tensors = comfyui.restore(stored, model)
        if tensors is None:
            tensors = getattr(diffusers, model.pipeline).lora_state_dict(stored)
    except safetensors.SafetensorError as error:
        raise AdapterError(
            f"{file} is not a safetensors file: {error}", "convert it to safetensors; no other format is read"
        ) from error
    except (ValueError, KeyError, RuntimeError) as error:  # diffusers' converters raise these for unknown layouts.
        problem = f"{file} is not a LoRA that diffusers can load for {model.title}: {error}"
        raise AdapterError(problem, "use a LoRA for this base model") from error
    if not any(key.startswith(f"{part}.") for part in model.experts for key in tensors):
        tensors = {f"{model.experts[0]}.{key}": tensor for key, tensor in tensors.items()}
    return {
        key: tensor if ".lora_A." in key else _apply_alpha(key, tensors, settings) for key, tensor in tensors.items()
    }


def _apply_alpha(key: str, tensors: dict[str, Tensor], settings: dict[str, Any]) -> Tensor:
    """Return the B matrix or bias `key`, scaled by alpha / rank from the file's metadata, or by 1 without an alpha."""
    full_name = key.rpartition(".lora_")[0]
    part, _, module = full_name.partition(".")
    lora_a = tensors.get(f"{full_name}.lora_A.weight")

    def setting(name: str, default: Any) -> Any:
        return settings.get(f"{part}.{name}", settings.get(name, default))

    alphas = setting("alpha_pattern", {})
    alpha = alphas.get(get_pattern_key(alphas, module), setting("lora_alpha", None))
    if lora_a is None or alpha is None:
        return tensors[key]
    scale = alpha / (len(lora_a) ** 0.5 if setting("use_rslora", False) else len(lora_a))
    return tensors[key] if scale == 1 else (tensors[key].float() * scale).to(tensors[key].dtype)


def _pad_to_max_rank(tensors: dict[str, Tensor]) -> tuple[dict[str, Tensor], int]:
    """Zero-pad every module to the highest rank in the LoRA. Return the padded tensors and that rank."""
    ranks = {key: tensor.shape[0 if ".lora_A." in key else -1] for key, tensor in tensors.items() if tensor.ndim == 2}
    rank = max(ranks.values(), default=0)
    padded = {
        key: nn.functional.pad(
            tensors[key], (0, 0, 0, rank - tensor_rank) if ".lora_A." in key else (0, rank - tensor_rank)
        )
        for key, tensor_rank in ranks.items()
    }
    return tensors | padded, rank


def _meta_transformer(recipe: Recipe, model: VideoModel) -> nn.Module:
    """Build the base model's transformer on the meta device, which gives names and shapes without weights."""
    folder: Path = resolve(recipe.backbone.path)
    video_models.check_folder(folder, recipe.backbone.kind)
    cls = getattr(diffusers, model.transformer)
    with torch.device("meta"):
        parts = {part: cls.from_config(cls.load_config(folder / part)) for part in model.experts}
    return Experts(parts, 0) if len(parts) > 1 else parts[model.experts[0]]
