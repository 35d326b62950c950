"""Makes diffusers' pipelines sample at the noise levels and in the precision that the models' authors use."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from diffusers import FlowMatchEulerDiscreteScheduler
from torch import Tensor, nn

from magicid.video_models.base import unshifted_sigmas


class EvenStepsScheduler(FlowMatchEulerDiscreteScheduler):
    """A flow-match Euler scheduler whose default noise levels, before the shift, are 1, 1 - 1/steps, ..., 1/steps.

    Wan's pipeline passes only the number of steps. The base class would then space the levels down to its smallest
    training level, which is already shifted, and shift them a second time. For example, with four steps and shift 5,
    its last step would start at timestep 24 instead of 625.
    """

    def set_timesteps(
        self,
        num_inference_steps: int | None = None,
        device: str | torch.device | None = None,
        sigmas: Any = None,
        mu: float | None = None,
        timesteps: Any = None,
    ) -> None:
        """Set the schedule. Explicit `sigmas` or `timesteps` are used as in the base class."""
        if sigmas is None and timesteps is None and num_inference_steps is not None:
            sigmas = unshifted_sigmas(num_inference_steps)
        # diffusers accepts these values, but its annotations are narrower.
        super().set_timesteps(num_inference_steps, device, sigmas, mu, timesteps)  # type: ignore[arg-type]


@contextmanager
def float32_velocity(transformers: Iterable[nn.Module]) -> Iterator[None]:
    """Make transformers return float32 during a pipeline's call, so that guidance and latents stay in float32.

    diffusers' scheduler rounds the latents to the dtype of the velocity after every step. In bfloat16 that error is a
    large part of a small step.
    """
    with ExitStack() as hooks:
        for transformer in transformers:
            hooks.enter_context(transformer.register_forward_hook(_widen))
        yield


def _widen(module: nn.Module, inputs: Any, output: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return (output[0].float(), *output[1:])
