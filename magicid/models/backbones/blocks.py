"""Finds a transformer's blocks, which are the unit of streaming, gradient checkpointing and compilation."""

from __future__ import annotations

from torch import nn


def blocks_of(transformer: nn.Module) -> list[nn.Module]:
    """Return the members of a transformer's own module lists, in the order in which they were declared."""
    return [block for child in transformer.children() if isinstance(child, nn.ModuleList) for block in child]
