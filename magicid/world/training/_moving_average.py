"""Averages a network's weights over its training steps."""

from __future__ import annotations

import torch
from torch import nn


class MovingAverage:
    """An exponential moving average of a module's floating-point state, stored in float32."""

    def __init__(self, model: nn.Module, decay: float) -> None:
        self.decay = decay
        self.state = {k: v.detach().float().clone() for k, v in model.state_dict().items()}

    @torch.no_grad()
    def update(self, model: nn.Module, step: int) -> None:
        """Update the average from ``model``. The decay starts low so that the random initial weights fade quickly."""
        decay = min(self.decay, (1 + step) / (10 + step))
        state = model.state_dict()
        floating = [key for key, value in state.items() if value.is_floating_point()]
        torch._foreach_lerp_([self.state[k] for k in floating], [state[k].float() for k in floating], 1 - decay)
        for key in state.keys() - floating:
            self.state[key] = state[key].detach().clone()
