"""Streamed weights: frozen matrices of a transformer's blocks stay in host memory, and are copied for each use.

The offloading of diffusers and accelerate is not used, because it moves a layer's adapters too. Training then gets
zero gradients, and adapters that are loaded later end up on the wrong device. Training needs gradient checkpointing,
without which autograd keeps every copy until the backward pass.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from magicid.models.backbones.blocks import blocks_of
from magicid.models.backbones.pinned_memory import PinnedMemory
from magicid.utils._paging import PagingMonitor


class StreamedLinear(nn.Linear):
    """A frozen layer whose matrix is `host_weight`, which `Module.to` does not see.

    `weight` is a placeholder: a single NaN on the device that is expanded to the matrix's shape. PEFT and `MixedLora`
    read their adapters' device and dtype from it, and any code that computed with it by mistake would fail visibly.
    """

    host_weight: Tensor
    paging: PagingMonitor

    def forward(self, input: Tensor) -> Tensor:
        """Copy the matrix to the input's device, and apply the layer."""
        with self.paging.reading():
            matrix = self.host_weight.to(input.device, non_blocking=True)
        return nn.functional.linear(input, matrix, self.bias)


def stream_weights(transformer: nn.Module, share: float, device: torch.device) -> None:
    """Stream `share` (0..1) of a transformer's bytes, or all matrices of its blocks if they are fewer.

    Call this while the transformer is in host memory and has no adapters. The last blocks are streamed first, because
    `backbone.cache` often skips them.
    """
    remaining = share * sum(parameter.nbytes for parameter in transformer.parameters())
    layers = [layer for block in blocks_of(transformer) for layer in block.modules() if type(layer) is nn.Linear]
    streamed = []
    while layers and remaining > 0:
        streamed.append(layers.pop())
        remaining -= streamed[-1].weight.nbytes
    memory = PinnedMemory(sum(layer.weight.nbytes for layer in streamed), device)
    for layer in streamed:
        _stream_layer(layer, memory, device)


@contextmanager
def real_weights(models: Iterable[nn.Module]) -> Iterator[None]:
    """Make each streamed layer's `weight` its matrix in host memory, so that the block can read or overwrite it."""
    layers = [layer for model in models for layer in model.modules() if isinstance(layer, StreamedLinear)]
    if any(layer.weight.is_cuda for layer in layers):  # Queued copies may still have to read the matrices.
        torch.cuda.synchronize(layers[0].weight.device)
    placeholders = [layer.weight for layer in layers]
    for layer in layers:
        layer.weight = nn.Parameter(layer.host_weight, requires_grad=False)
    try:
        yield
    finally:
        for layer, placeholder in zip(layers, placeholders):
            layer.host_weight = layer.weight.data
            layer.weight = placeholder


def _stream_layer(layer: Any, memory: PinnedMemory, device: torch.device) -> None:
    matrix = layer.weight.data
    nan = torch.full((), torch.nan, dtype=matrix.dtype, device=device)
    layer.__class__ = StreamedLinear  # The layer keeps its identity, bias and hooks.
    # A loaded matrix may be mapped from its file. Linux drops such pages first and rereads them without a message, and
    # Ray's memory monitor does not count them. The copy stays in memory.
    layer.host_weight = memory.copy_of(matrix)
    layer.paging = PagingMonitor()
    layer.weight = nn.Parameter(nan.expand(matrix.shape), requires_grad=False)
    layer.register_state_dict_post_hook(_replace_placeholder)


def _replace_placeholder(layer: StreamedLinear, state: dict[str, Tensor], prefix: str, metadata: object) -> None:
    """Put the matrix into a state dict, so that no placeholder reaches a file."""
    state[f"{prefix}weight"] = layer.host_weight
