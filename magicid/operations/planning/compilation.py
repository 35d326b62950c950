"""Decides whether a process's remaining work repays compiling the transformer's blocks."""

from __future__ import annotations

from magicid.operations.planning._stages import CLIPS, HPO, SFT
from magicid.operations.planning.sizes import Sizes
from magicid.recipe import Recipe

# Both were measured for Wan 14B on an H200, the seconds with an empty cache and for one class of blocks.
SAVED_SHARE = {SFT: 0.45, HPO: 0.2, CLIPS: 0.13}
_COMPILING_S = {SFT: 35.0, HPO: 50.0, CLIPS: 25.0}


def compiling_seconds(sizes: Sizes, category: str) -> float:
    """Return the seconds in which a process of a category (SFT, HPO or CLIPS) compiles with an empty cache."""
    return _COMPILING_S[category] * len(sizes.model.blocks)


def repays(sizes: Sizes, category: str, uncompiled_s: float) -> bool:
    """Return whether compiling shortens a process's work that takes this long uncompiled."""
    return SAVED_SHARE[category] * uncompiled_s > compiling_seconds(sizes, category)


def obstacle(recipe: Recipe, category: str, token_ranks: int = 1) -> str:
    """Return why a process of a category cannot compile, as a clause, or "" if it can."""
    trains = category != CLIPS
    if recipe._for_stage(category).memory._streamed_share(trains=trains):
        return "compiled blocks would copy all of their streamed weights at once, for which the GPU has no room"
    if trains and recipe.trainer.zero_stage == 3:
        return "ZeRO-3 gathers each layer's weights in hooks, which cannot be compiled"
    if recipe.backbone.storage_dtype:
        return "float8 storage converts each layer's weights in hooks, which split a block into many small graphs"
    if token_ranks > 1:
        return "the GPUs of a token group exchange tokens within each block, so none could check or stop alone"
    return ""
