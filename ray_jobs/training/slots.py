"""Sizes the slots of a training stage. A slot is the group of workers that trains one identity."""

from __future__ import annotations

from magicid.recipe import Recipe, Resources
from magicid.rewards import registry


def can_stay(recipe: Recipe, workers: int) -> bool:
    """Return whether `workers` idle training workers leave room for the other stages on any cluster.

    That is the case if the recipe uses no GPU, and the workers fit on one CPU together with a process of any pool.
    """
    resources = recipe.resources
    pools = [resources.generator, *(reward.pool(recipe) for reward in registry.declared(recipe).values())]
    if resources.worker_gpus or resources.workers_per_slot > 1 or any(pool.gpus for pool in pools):
        return False
    return workers * resources.worker_cpus + max(pool.cpus for pool in pools) <= 1


def per_worker(recipe: Recipe) -> dict[str, float]:
    """Return the Ray resources that one training worker requests."""
    gpus = {"GPU": recipe.resources.worker_gpus} if recipe.resources.worker_gpus else {}
    return {"CPU": recipe.resources.worker_cpus, **gpus}


def at_once(resources: Resources, people: int, cpus: float) -> int:
    """Return how many identities to train concurrently, when `people` are waiting and the cluster has `cpus` CPUs.

    `resources.slots` is the upper limit. In a CPU-only run with one worker per identity, all workers belong to one Ray
    Train trainer, which cannot start until all of them are scheduled. The number of CPUs is then a further limit.
    """
    limit = min(resources.slots or people, people)
    return limit if has_trainer_per_slot(resources) else min(limit, max(1, int(cpus / resources.worker_cpus)))


def has_trainer_per_slot(resources: Resources) -> bool:
    """Return whether each slot has its own Ray Train trainer, instead of all workers sharing one."""
    return bool(resources.worker_gpus or resources.workers_per_slot > 1)
