"""Adjusts diffusers' sampling to the noise levels and the float32 precision of the video models' original code."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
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

    Attributes:
        noise_levels: if not empty, the levels before the shift, which replace those that a pipeline requests.
        generators: one generator per clip, for the fresh noise that `stochastic_sampling` adds between steps.
        clean: the clean latents that the model predicted in the latest step.
    """

    noise_levels: Sequence[float] = ()
    generators: list[torch.Generator] | None = None
    clean: Tensor

    def set_timesteps(
        self,
        num_inference_steps: int | None = None,
        device: str | torch.device | None = None,
        sigmas: Any = None,
        mu: float | None = None,
        timesteps: Any = None,
    ) -> None:
        """Set the schedule. Without `noise_levels`, explicit `sigmas` or `timesteps` are used as in the base class."""
        if self.noise_levels:
            num_inference_steps = None
            sigmas = list(self.noise_levels)
            timesteps = None
        elif sigmas is None and timesteps is None and num_inference_steps is not None:
            sigmas = unshifted_sigmas(num_inference_steps)
        # diffusers accepts these values, but its annotations are narrower.
        super().set_timesteps(num_inference_steps, device, sigmas, mu, timesteps)  # type: ignore[arg-type]

    def step(self, model_output: Any, timestep: Any, sample: Any, *arguments: Any, **options: Any) -> Any:
        """Take one step as the base class does, and record the prediction in `clean`."""
        options.setdefault("generator", self.generators)  # The pipelines pass none.
        result = super().step(model_output, timestep, sample, *arguments, **options)
        self.clean = sample.float() - float(self.sigmas[self.step_index - 1]) * model_output.float()
        return result


@contextmanager
def float32_velocity(transformers: Iterable[nn.Module]) -> Iterator[None]:
    """Make transformers return float32 during a pipeline's call, so that guidance and latents stay in float32.

    diffusers' scheduler rounds the latents to the dtype of the velocity after every step. In bfloat16 that error is a
    large part of a small step. This is for direct calls of a pipeline; magicid's own loop always uses float32.
    """
    with ExitStack() as hooks:
        for transformer in transformers:
            hooks.enter_context(transformer.register_forward_hook(_widen))
        yield


def _widen(module: nn.Module, inputs: Any, output: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return (output[0].float(), *output[1:])
