"""The defaults of the endpoint that also apply to the batch job and to `magicid generate`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from magicid.recipe import Recipe

MAX_STEPS = 100  # The highest number of denoising steps that a request may ask for.
MODERATION_FRAMES = 8  # The number of frames of each clip that moderation checks.
_IGNORED_IN_FAST_MODE = {
    f"sampling.{key}" for key in ("steps", "shift", "guidance_scale", "true_cfg_scale", "negative_prompt")
}


def with_video_overrides(recipe: Recipe, overrides: Mapping[str, Any]) -> Recipe:
    """Apply a command's overrides. One that fast mode would ignore makes standard mode the default, as in a request.

    Raises:
        RecipeError: An override is invalid.
    """
    implied = {} if _IGNORED_IN_FAST_MODE.isdisjoint(overrides) else {"fast.by_default": False}
    return recipe.with_overrides({**implied, **overrides})
