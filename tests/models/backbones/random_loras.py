"""Builds LoRAs with random weights for the scaled-down video models."""

from __future__ import annotations

from typing import Any

import torch

from magicid.models.backbones import load_backbone
from magicid.training import lora


def trained_lora(recipe: Any, seed: int = 0, rank: int | None = None) -> tuple[Any, dict[str, torch.Tensor]]:
    """Return a training backbone with a random policy adapter, and that adapter's tensors under published names."""
    backbone = load_backbone(recipe, parts=("transformer",))
    lora.attach(backbone.transformer, backbone.lora_target_modules(), rank or recipe.lora.rank, recipe.lora.alpha)
    policy = lora.parameters(backbone.transformer, lora.POLICY)
    random = torch.Generator().manual_seed(seed)
    with torch.no_grad():
        for tensor in policy.values():
            tensor.copy_(0.3 * torch.randn(tensor.shape, generator=random))
    state = {name: tensor.detach().clone() for name, tensor in policy.items()}
    return backbone, backbone.lora_state_dict(state)


_LORAS_BY_LAYOUT: dict[tuple[Any, ...], dict[str, torch.Tensor]] = {}


def published_lora(recipe: Any, seed: int = 0, rank: int | None = None) -> dict[str, torch.Tensor]:
    """Return a random adapter's tensors under published names. The model is loaded only once for each layout."""
    layout = (recipe.backbone.path, recipe.lora.blocks, recipe.lora.layers, rank or recipe.lora.rank)
    if layout not in _LORAS_BY_LAYOUT:
        _LORAS_BY_LAYOUT[layout] = trained_lora(recipe, rank=rank)[1]
    random = torch.Generator().manual_seed(seed)
    return {name: 0.3 * torch.randn(like.shape, generator=random) for name, like in _LORAS_BY_LAYOUT[layout].items()}
