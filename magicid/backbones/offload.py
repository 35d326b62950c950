"""Lossless ways to trade GPU memory for host memory: the `memory.offload_*` settings of a recipe."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from diffusers.hooks import apply_group_offloading
from torch import Tensor, nn

from magicid.recipe import Recipe


def move_to_device(pipeline: Any, recipe: Recipe, device: torch.device) -> None:
    """Move a pipeline's models to the device. An offloaded text encoder visits it one layer at a time instead."""
    for name, component in pipeline.components.items():
        if not isinstance(component, nn.Module):
            continue
        if recipe.memory.offload_text_encoder and name.startswith("text_encoder"):
            apply_group_offloading(component, onload_device=device, offload_type="leaf_level")
        else:
            nn.Module.to(component, device)


def saved_activations(recipe: Recipe) -> AbstractContextManager[Any]:
    """Return a context for a forward pass, in which autograd saves activations where the recipe says.

    This is `torch.autograd.graph.save_on_cpu` without its host copies of the weights, which stay on the GPU anyway.
    """
    if recipe.memory.offload_activations and torch.is_grad_enabled():
        return torch.autograd.graph.saved_tensors_hooks(_to_host, _to_device)
    return nullcontext()


def _to_host(tensor: Tensor) -> tuple[torch.device | None, Tensor]:
    if isinstance(tensor, nn.Parameter) or isinstance(tensor._base, nn.Parameter):
        return None, tensor
    return tensor.device, tensor.detach().cpu()


def _to_device(saved: tuple[torch.device | None, Tensor]) -> Tensor:
    device, tensor = saved
    return tensor if device is None else tensor.to(device)
