"""Chooses a job's memory-saving settings for the GPUs of its cluster, before any model is loaded."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from magicid.planning import fitting
from magicid.planning.detection import Gpu, local_gpus, usable_gib
from magicid.planning.sizes import sizes
from magicid.recipe import Memory, Recipe
from magicid.runs.directory import Run

_PROBE_S = 60.0  # a node that does not answer within this time is left out
_probe: Any = ray.remote(num_cpus=0, max_calls=1)(local_gpus)


def fit_to_cluster(
    recipe: Recipe, run: Run, explicit: Collection[str], report: Callable[[str], None]
) -> tuple[Recipe, Recipe]:
    """Choose the memory-saving settings for the cluster's smallest GPU, and report them.

    When a run is resumed, the settings that affect results (float8 storage and VAE tiling) stay as they were.

    Args:
        explicit: dotted recipe keys that the user set.

    Returns:
        (recipe to store, recipe to run). The recipe to store includes only the chosen settings that affect results. An
            endpoint, or a resumed run on another GPU, can then choose the other settings for itself.

    Raises:
        MagicIDError: a GPU is too old or too small.
    """
    if run.has("recipe.toml"):
        stored = run.recipe().backbone
        kept = {key: getattr(stored, key.removeprefix("backbone.")) for key in fitting.LOSSY if key not in explicit}
        recipe = recipe.with_overrides({key: value for key, value in kept.items() if value})
        explicit = {*explicit, *fitting.LOSSY}
    requests_gpus = bool(recipe.resources.worker_gpus or recipe.resources.generator.gpus)
    nodes = [node["NodeID"] for node in ray.nodes() if node["Alive"] and node["Resources"].get("GPU")]
    if nodes:
        gpus = _gpus_of(nodes)
    elif requests_gpus and not recipe.memory.gpu_gib and not recipe.backbone.path.startswith("world:"):
        report("Waiting for a GPU node, to fit the recipe to its memory. Set --memory.gpu_gib to start without it.")
        gpus = ray.get(_probe.options(num_gpus=0.01).remote())  # the request makes an autoscaler add a node
    else:
        gpus = []
    gpu_gib = usable_gib(recipe, gpus)
    if not requests_gpus:
        return recipe, recipe
    if not gpu_gib:
        report("The GPU's memory is unknown, so no memory-saving setting was chosen. Set --memory.gpu_gib to give it.")
        return recipe, recipe
    fit = fitting.require_fit(recipe, sizes(recipe), gpu_gib, explicit=explicit)
    for line in (fit.summary(), *fit.warnings()):
        report(line)
    return recipe.with_overrides(fit.lossy).model_copy(update={"memory": Memory()}), fit.recipe


def _gpus_of(nodes: list[str]) -> list[Gpu]:
    probes = [
        _probe.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=True)).remote() for node in nodes
    ]
    answered, _ = ray.wait(probes, num_returns=len(probes), timeout=_PROBE_S)
    return [gpu for gpus in ray.get(answered) for gpu in gpus]
