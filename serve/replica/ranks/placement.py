"""Checks `replica_gpus` against the video model, and turns it into the resources that Ray Serve reserves."""

from __future__ import annotations

from typing import Any

from magicid import recipe
from magicid.errors import RecipeError
from magicid.operations.planning.splitting import why_not_split
from serve.nodes.placement import avoid_door_nodes
from serve.settings import ServeSettings


def check_split(settings: ServeSettings) -> None:
    """Raise RecipeError if the recipe's video model cannot be split over a replica's GPUs."""
    if settings.ranks > 1 and (problem := why_not_split(recipe.load(settings.recipe), settings.ranks)):
        action = "change replica_gpus; replica_gpus=1 with a higher max_replicas uses any number of GPUs"
        raise RecipeError(f"endpoint setting replica_gpus: {problem}", action)


def replica_resources(settings: ServeSettings) -> dict[str, Any]:
    """Return the options of `serve.deployment` that reserve one replica's CPUs and GPUs, all on one node."""
    actor = {"ray_actor_options": {"num_cpus": settings.replica_cpus, "num_gpus": min(1, settings.replica_gpus)}}
    if not settings.replica_gpus:
        actor["ray_actor_options"] |= avoid_door_nodes()
    if settings.ranks == 1:
        return actor
    bundles = [{"CPU": settings.replica_cpus, "GPU": 1}, *({"GPU": 1} for _ in range(1, settings.ranks))]
    return {**actor, "placement_group_bundles": bundles, "placement_group_strategy": "STRICT_PACK"}
