"""Wraps the high-noise and low-noise transformers (experts) of a model such as Wan 2.2 A14B in one module."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


def experts_for(timesteps: Tensor, boundary: float) -> list[int]:
    """Return the index of the expert for each timestep (0..1000): 0 at and above the noise level `boundary`, else 1."""
    return (timesteps < 1000 * boundary).flatten().int().tolist()


class Experts(nn.Module):
    """Routes each forward pass to one of two transformers of the same architecture, depending on the timestep.

    Submodules are named as in a published adapter: `transformer.<module>` and `transformer_2.<module>`.

    Args:
        transformers: the transformers by name, with the high-noise expert first.
        boundary: the noise level (0..1) at and above which the first expert is used, as in diffusers' WanPipeline.
    """

    def __init__(self, transformers: dict[str, nn.Module], boundary: float) -> None:
        super().__init__()
        self.names = list(transformers)
        self.boundary = boundary
        for name, transformer in transformers.items():
            self.add_module(name, transformer)

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the experts' weights."""
        return getattr(self, self.names[0]).dtype

    def forward(self, hidden_states: Tensor, timestep: Tensor, **inputs: Any) -> Any:
        """Run the expert that handles this timestep. Raises ValueError if the batch's timesteps need both experts."""
        experts = set(experts_for(timestep, self.boundary))
        if len(experts) > 1:
            raise ValueError("these rows need both experts: pass the rows above and below the boundary separately")
        chosen = getattr(self, self.names[experts.pop()])
        return chosen(hidden_states=hidden_states, timestep=timestep, **inputs)
