"""Rejects recipe overrides that would silently have no effect in a study, an experiment that compares methods.

A study's `Plan` lists variants of preference training. They share the models and the evaluation, so each can change
only some keys. A `validated` variant follows the recipe's training schedule, and the others have their own `steps` and
`rounds`.
"""

from __future__ import annotations

from operator import attrgetter

from magicid.errors import RecipeError
from magicid.laboratory.methods import Plan, Variant
from magicid.laboratory.training import Start
from magicid.recipe import Recipe

_SFT_KEYS = {f"sft.{name}" for name in Start._fields}
_ROUND_KEYS = {
    "sft.min_likeness",
    "rewards.definition",
    *(f"repository.{name}" for name in ("trained_clips", "base_clips", "frames", "sampling_steps", "seed")),
}
_ROUND_SECTIONS = ("hpo.", "selection.")
_SCHEDULE_KEYS = {
    f"hpo.{name}" for name in ("steps", "rounds", "validate_every", "validation_clips", "target_likeness")
}
_WHOLE_PLAN = "set it in the overrides of a separate plan"


def check_overrides(plan: Plan, recipe: Recipe) -> None:
    """Raise RecipeError if a variant changes a key of `recipe` that would not take effect, or sets an invalid value."""
    for variant in plan.variants:
        settings = recipe.with_overrides(dict(variant.overrides))
        for key in variant.overrides:
            value_in = attrgetter(key)
            if value_in(settings) != value_in(recipe) and (obstacle := _obstacle(key, variant, plan, settings)):
                reason, action = obstacle
                raise RecipeError(f"the variant {variant.method} cannot override {key}, because {reason}", action)


def _obstacle(key: str, variant: Variant, plan: Plan, settings: Recipe) -> tuple[str, str] | None:
    """Return why the variant cannot change a key and what to do instead, or None if it can."""
    if key in _SFT_KEYS:
        return None
    if key == "repository.quality":
        return "a study never uses fast mode", "compare two jobs instead"
    if key not in _ROUND_KEYS and not key.startswith(_ROUND_SECTIONS):
        return "all variants of a study share that setting", _WHOLE_PLAN
    if key == "repository.frames" and settings.sft.trained_frames != 1:
        return "it would also change the SFT on whole clips, which the variants share", _WHOLE_PLAN
    if variant.validated:
        return None
    if not (variant.steps or plan.hpo_steps):
        return "it ends after SFT", "give the variant `steps`"
    if key in _SCHEDULE_KEYS:
        return "its `steps` and `rounds` decide the schedule", "change those, or set `validated`"
    return None
