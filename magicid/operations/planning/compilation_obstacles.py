"""Names the settings under which a process does not compile the transformer's blocks."""

from __future__ import annotations

from magicid.recipe import Recipe


def compilation_obstacle(recipe: Recipe, category: str, token_ranks: int = 1) -> str:
    """Return why a process cannot compile, as a clause, or "" if it can.

    Args:
        category: "sft" or "hpo" for a trainer. Any other category generates clips.
    """
    trains = category in ("sft", "hpo")
    if recipe._for_stage(category).memory._streamed_share(trains=trains):
        return "compiled blocks would copy all of their streamed weights at once, for which the GPU has no room"
    if trains and recipe.trainer.zero_stage == 3:
        return "ZeRO-3 gathers each layer's weights in hooks, which cannot be compiled"
    if recipe.backbone.storage_dtype:
        return "float8 storage converts each layer's weights in hooks, which split a block into many small graphs"
    if token_ranks > 1:
        return "a token group exchanges tokens inside each block, so its GPUs cannot fall back independently"
    return ""
