"""Finds the options that would save a run the most GPU-hours, by planning it again with each of them."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

from magicid import recipe as recipes
from magicid.errors import RecipeError
from magicid.operations.planning._budget import budget
from magicid.operations.planning.plan import Plan, plan
from magicid.recipe import Recipe

_LEAST_SHARE = 0.01


@dataclass(frozen=True)
class Saving:
    """An option of `magicid plan`, the share of the GPU-hours that it saves, and a sentence on its drawback."""

    option: str
    share: float
    drawback: str


def savings(planned: Plan, people: int, gpus: int, explicit: Collection[str]) -> list[Saving]:
    """Return the savings with which the job still fits, the largest first.

    A rehearsal's measurements hold only for its own settings, so both sides of a comparison use the assumed speeds.
    """
    recipe = planned.recipe
    unchanged = plan(recipe, planned.card, planned.share, explicit)
    before = budget(unchanged, people, gpus)
    found = []
    for option, changes, drawback in _candidates(recipe, explicit):
        try:
            changed = plan(recipe.with_overrides(changes), planned.card, planned.share, explicit)
        except RecipeError:  # The recipe has no fast mode, for example.
            continue
        if changed._job.fits and changed._job.lossy == unchanged._job.lossy:
            share = 1 - budget(changed, people, gpus).gpu_hours / before.gpu_hours
            found.append(Saving(option, share, drawback))
    if gpus // 2 >= recipe.resources.workers_per_slot:
        after = budget(unchanged, people, gpus // 2)
        drawback = f"Fewer GPUs idle, but the run takes {after.hours / before.hours - 1:.0%} longer."
        found.append(Saving(f"--gpus={gpus // 2}", 1 - after.gpu_hours / before.gpu_hours, drawback))
    return sorted((saving for saving in found if saving.share >= _LEAST_SHARE), key=lambda saving: -saving.share)


def _candidates(recipe: Recipe, explicit: Collection[str]) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield each option with the keys that it changes, and its drawback."""
    if recipe.name == "wan-480p":
        cheaper = recipes.load("wan-480p-fast").explicit()
        usual = recipes.load(recipe.name).explicit()
        changes = {key: value for key, value in cheaper.items() if value != usual.get(key) and key not in explicit}
        drawback = "It is for fast videos, and trains less. Compare first with `magicid pilot`."
        yield "--recipe=wan-480p-fast", changes, drawback
    for key, value, drawback in (
        ("evaluation.quality", "fast", "The verdicts then judge fast videos, not standard ones."),
        ("repository.quality", "fast", "HPO then learns from fast clips. Compare first with `magicid pilot`."),
        ("backbone.cache", "first-block", "Clips change slightly, and differ from the endpoint's videos."),
        ("sft.steps", recipe.sft.steps // 2, "The face may be less alike. Compare first with `magicid pilot`."),
    ):
        yield f"--{key}={value}", {key: value}, drawback
