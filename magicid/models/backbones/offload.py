"""Lossless ways to trade GPU memory for host memory: the `memory.offload_*` settings of a recipe."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any

import torch
from diffusers.hooks import apply_group_offloading
from torch import Tensor, nn
from torch.utils.weak import WeakTensorKeyDictionary

from magicid.recipe import Recipe

_is_suspended = ContextVar("offloading_is_suspended", default=False)


def move_to_device(pipeline: Any, recipe: Recipe, device: torch.device) -> None:
    """Move a pipeline's models to the device.

    With `memory.offload_text_encoder`, the text encoders stay in host memory, and each layer is moved to the device
    only while it runs.
    """
    for name, component in pipeline.components.items():
        if not isinstance(component, nn.Module):
            continue
        if recipe.memory.offload_text_encoder and name.startswith("text_encoder"):
            apply_group_offloading(component, onload_device=device, offload_type="leaf_level")
        else:
            nn.Module.to(component, device)


def saved_activations(recipe: Recipe) -> AbstractContextManager[Any]:
    """Return a forward-pass context that saves activations in host memory if `memory.offload_activations` is set.

    Unlike `torch.autograd.graph.save_on_cpu`, it does not copy the weights to the host, and it copies a tensor that
    every block receives only once. For Wan 2.2 5B, the extra copies would double the host memory.
    """
    if recipe.memory.offload_activations and torch.is_grad_enabled() and not _is_suspended.get():
        return torch.autograd.graph.saved_tensors_hooks(partial(_to_host, WeakTensorKeyDictionary()), _to_device)
    return nullcontext()


@contextmanager
def suspended() -> Iterator[None]:
    """Return a context in which `saved_activations` leaves the activations on their device."""
    token = _is_suspended.set(True)
    try:
        yield
    finally:
        _is_suspended.reset(token)


def _to_host(copies: WeakTensorKeyDictionary, tensor: Tensor) -> tuple[torch.device, Tensor]:
    if isinstance(tensor, nn.Parameter) or isinstance(tensor._base, nn.Parameter):
        return tensor.device, tensor
    version, copy = copies.get(tensor, (None, None))
    if version != tensor._version:  # not copied yet, or changed in place since
        copy = _host_copy(tensor)
        copies[tensor] = tensor._version, copy
    return tensor.device, copy


def _host_copy(tensor: Tensor) -> Tensor:
    return tensor.detach().cpu()


def _to_device(saved: tuple[torch.device, Tensor]) -> Tensor:
    device, tensor = saved
    return tensor.to(device)
