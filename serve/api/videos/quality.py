"""Decides which values of a video request's `quality` the endpoint offers.

`standard` is always available. `fast` samples in a few steps, and needs a distillation LoRA.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from magicid import video_models
from magicid.clips import distillation
from magicid.errors import BackboneError, MagicIDError, RecipeError
from magicid.recipe import FAST, STANDARD, Quality, Recipe
from magicid.runs.directory import Run
from serve.api.errors import ApiError
from serve.api.schemas.limits import QualitySettings
from serve.settings import ServeSettings

_log = logging.getLogger("magicid.serve")


def warn_if_default_is_not_judged(settings: ServeSettings, recipe: Recipe) -> None:
    """Log a warning if the served run has no test clips in the mode that requests get by default."""
    default = settings.default_quality or recipe.default_quality
    evaluation = recipe.evaluation
    with suppress(MagicIDError):  # A run that has not started will be trained with the endpoint's recipe.
        evaluation = Run(settings.adapters).recipe().evaluation
    if not (evaluation.clips and evaluation.identity):
        _log.warning(
            "Videos are %s by default, but no verdict or review covers them, because the run generates no test clips. "
            "Look at some videos of each person yourself.",
            default,
        )
    elif evaluation.quality not in (default, "both"):
        _log.warning(
            "Videos are %s by default, but the run's verdicts and reviews judge only %s clips. "
            "Set default_quality=%s, or look at some %s videos of each person yourself.",
            default,
            evaluation.quality,
            evaluation.quality,
            default,
        )


class Qualities:
    """The qualities that an endpoint offers. Fast mode is offered if its LoRA is there when the endpoint starts.

    Args:
        default: The setting `default_quality`. With None, the recipe decides.

    Raises:
        RecipeError: The default is "fast", but fast mode is unavailable.
        StorageError: The object store that holds the LoRA is unavailable.
    """

    def __init__(self, recipe: Recipe, default: Quality | None) -> None:
        self.default = default or recipe.default_quality
        self._recipe = recipe
        self._model = video_models.get(recipe.backbone.kind)
        self.available: tuple[Quality, ...] = (STANDARD, FAST)
        try:
            distillation.check(recipe)
        except (RecipeError, BackboneError) as error:
            if default == FAST:
                raise RecipeError(f"endpoint setting default_quality: {error.problem}", error.action) from error
            if self.default == FAST:
                problem = f"recipe {recipe.name} sets fast.by_default, but {error.problem}"
                raise RecipeError(problem, f"{error.action}, or set default_quality=standard") from error
            if recipe.fast.lora:
                _log.warning("Only standard videos are offered, because %s", error)
            self.available = (STANDARD,)

    def check(self, quality: Quality | None) -> None:
        """Raise ApiError (400) if a request asks for fast mode and it is unavailable."""
        if quality == FAST and FAST not in self.available:
            reason = "its distillation LoRA is missing" if self._recipe.fast.lora else "its recipe has no such mode"
            message = f"quality `fast` is unavailable on this server, because {reason}: request `standard`"
            if self._recipe.fast.lora:
                message += ", or ask the operator to run `magicid models fetch` and restart the server"
            raise ApiError(400, "invalid_value", message, param="quality")

    def settings(self, quality: Quality) -> QualitySettings:
        """Return the default sampling settings of an available quality."""
        sampling = self._recipe.sampling_for(quality)
        return QualitySettings(
            num_inference_steps=sampling.steps,
            guidance_scale=sampling.guidance_scale,
            negative_prompt=self._model.uses_negative(sampling),
        )
