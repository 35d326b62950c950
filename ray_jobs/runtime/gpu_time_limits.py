"""The time limits of GPU work: the recipe's values, plus the time for streaming weights from host memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from magicid.operations.planning._clip_limit import ClipLimit
from magicid.recipe import Fleet, Recipe

if TYPE_CHECKING:
    from magicid.videos._generation.request import VideoRequest

_STREAMING_S = 15.0  # what one pass through the transformer may take longer; an estimate
_PASSES_PER_DENOISING_STEP = 3  # two for classifier-free guidance, and one for steering
_PASSES_PER_TRAINING_STEP = 20  # HPO's policy and reference, recomputed activations and the further losses


class GpuTimeLimits:
    """The time limits of a process that computes on `device`, in seconds. 0 means no limit."""

    def __init__(self, recipe: Recipe, device: str) -> None:
        self._recipe = recipe
        self._clip_limit = ClipLimit(recipe, device)
        self._streaming_s = _STREAMING_S if str(device).startswith("cuda") else 0.0

    def clip(self, request: VideoRequest | None = None) -> float:
        """Return the limit for one clip of a request, or by default of the recipe."""
        steps = request.steps if request else self._recipe.sampling.steps
        return self._extended(self._clip_limit.seconds(request), steps * _PASSES_PER_DENOISING_STEP)

    def training(self) -> Fleet:
        """Return the recipe's section with the limits for a step, and for the stills and checkpoints between steps."""
        fleet = self._recipe.fleet
        stills = self._recipe.stills
        still_steps = stills.count * (stills.steps or self._recipe.sampling.steps) if stills.times else 0
        limits = {
            "clip_limit_s": self._extended(fleet.clip_limit_s, still_steps * _PASSES_PER_DENOISING_STEP),
            "step_limit_s": self._extended(fleet.step_limit_s, _PASSES_PER_TRAINING_STEP),
        }
        return fleet.model_copy(update=limits)

    def _extended(self, limit_s: float, passes: int) -> float:
        return limit_s + passes * self._streaming_s if limit_s else 0.0
