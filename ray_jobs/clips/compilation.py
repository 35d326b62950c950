"""Decides in the driver whether a pass's generators compile, because only the driver knows all of their work."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from functools import cache

from magicid.clips.wanted import quality_of
from magicid.operations.planning import compilation
from magicid.operations.planning._stages import CLIPS
from magicid.operations.planning.compilation_obstacles import compilation_obstacle
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Recipe
from magicid.schema import STATIC_CLIP, Clip
from ray_jobs.runtime import gpu_support

_log = logging.getLogger(__name__)


def with_compiled_clips(recipe: Recipe, clips: Sequence[Clip], generators: int) -> Recipe:
    """Return the recipe with `backbone.compile = true` if it is unset, and a generator's share of clips repays it."""
    if recipe.backbone.compile is not None or not (card := gpu_support.slowest_card()):
        return recipe
    costs = Costs(recipe, sizes(recipe))
    counts = Counter((clip.kind, quality_of(recipe, clip.kind, clip.method)) for clip in clips)
    flops = sum(count * costs.clip(kind, quality) for (kind, quality), count in counts.items() if kind != STATIC_CLIP)
    if not compilation.repays(costs.sizes, CLIPS, flops / card.speed / max(1, generators)):
        return recipe
    if reason := compilation_obstacle(recipe, CLIPS):
        _warn_once(reason)
        return recipe
    return recipe.with_overrides({"backbone.compile": True})


@cache
def _warn_once(reason: str) -> None:
    _log.warning("Clips are generated uncompiled, because %s.", reason)
