"""Finds the numbers of GPUs over which a video transformer's forward pass can be split.

Each GPU computes a part of the same clip's tokens. This module loads neither torch nor any weights.
"""

from __future__ import annotations

from magicid.models.backbones.split_limits import split_problem
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Recipe


def why_not_split(recipe: Recipe, gpus: int) -> str:
    """Return why the recipe's video model cannot be split over `gpus` GPUs, or "" if it can. One GPU always works.

    A model that is not on this machine is assumed to have its published sizes. The workers check again when they have
    loaded it.

    Raises:
        BackboneError: the folder holds another model, or its configuration cannot be read.
    """
    found = sizes(recipe)
    return split_problem(found.model.transformer, found.transformer, gpus)


def gpu_counts(recipe: Recipe, limit: int) -> list[int]:
    """Return the numbers of GPUs from 1 to `limit` that `why_not_split` accepts, in ascending order."""
    found = sizes(recipe)
    return [gpus for gpus in range(1, limit + 1) if not split_problem(found.model.transformer, found.transformer, gpus)]
