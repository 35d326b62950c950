"""Speeds up loading a model on several GPUs: each rank reads a part of the weights from disk, and broadcasts it.

The ranks form a `TokenGroup`, in which each holds all weights and computes a part of the same clip's tokens.

Safetensors files are memory-mapped, so a weight that is stored in the model's precision is read only when it is first
used. The links between a node's GPUs are much faster than its disk.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn

from magicid.models.backbones.token_parallel import TokenGroup


def move_together(model: nn.Module, device: torch.device, group: TokenGroup) -> None:
    """Move a model that every rank has loaded on the CPU to the rank's device. All ranks must call this together."""
    weights = list(model.parameters())
    readers = [rank for rank, count in enumerate(group.lengths(len(weights))) for _ in range(count)]
    for weight, reader in zip(weights, readers):  # The ranks read at the same time, before any waits for another.
        on_device = torch.empty(weight.shape, dtype=weight.dtype, device=device)
        weight.data = on_device.copy_(weight.data) if reader == group.rank else on_device
    for weight, reader in zip(weights, readers):
        as_bytes = weight.data.view(-1).view(torch.uint8)  # Collectives do not support every dtype, such as float8.
        dist.broadcast(as_bytes, dist.get_global_rank(group.process_group, reader), group.process_group)
    nn.Module.to(model, device)  # the buffers
