"""Chooses a job's memory-saving settings for the GPUs of its cluster, before any model is loaded."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

import ray

from magicid.errors import MagicIDError
from magicid.operations.planning import fitting, requirements
from magicid.operations.planning.detection import _with_host_memory, other_programs, usable_gib
from magicid.operations.planning.memory import Replica
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Memory, Recipe
from magicid.runs.directory import Run
from magicid.utils.machine import Gpu, _sharing_host_memory, local_gpus
from ray_jobs.runtime import gpu_support
from ray_jobs.runtime.node_check import RELEASE_ONLY
from ray_jobs.runtime.ray_start import is_own_instance
from ray_jobs.runtime.tasks import run_task


def _node_gpus() -> list[Gpu]:
    """Return a cluster node's GPUs as if they were empty, because Ray's other processes will release their memory."""
    gpu_support.reveal_gpus()
    gpus = [replace(gpu, used_gib=0.0) for gpu in local_gpus()]
    return _sharing_host_memory(gpus, node_gpu_count() or len(gpus)) if gpus else []


def node_gpu_count() -> float:
    """Return the GPUs that Ray has on this process's node, of which a worker sees only its own; 0 without Ray."""
    if not ray.is_initialized():
        return 0
    own = ray.get_runtime_context().get_node_id()
    return float(sum(node["Resources"].get("GPU", 0) for node in ray.nodes() if node["NodeID"] == own))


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
        MagicIDError: a GPU is too old or too small, or the job has only this machine and cannot finish on it.
    """
    if resumes := run.has("recipe.toml"):
        stored = run.recipe().backbone
        kept = {key: getattr(stored, key.removeprefix("backbone.")) for key in fitting.LOSSY if key not in explicit}
        recipe = recipe.with_overrides({key: value for key, value in kept.items() if value})
        explicit = {*explicit, *fitting.LOSSY}
    if is_local := is_own_instance():
        resources = recipe.resources
        _require_local_gpus(recipe, max(resources.worker_gpus * resources.workers_per_slot, resources.generator.gpus))
        cpus = ray.cluster_resources().get("CPU", 0)
        requirements.enforce(requirements.compare_cpus(recipe, cpus, owner="this machine's "))
        if not requirements.requests_gpus(recipe) and (host := requirements._cpu_job_memory()).level != "ok":
            report(host.line())
    gpus = _cluster_gpus(recipe, report)
    if not (fit := _fit(recipe, gpus, explicit, report)):
        return recipe, recipe
    if is_local and gpus and (host := requirements.compare_host_memory(fit, len(gpus))).level != "ok":
        if not resumes:  # A started run may be past the stage that needs the most.
            requirements.enforce([host])
        report(host.line())
    return recipe.with_overrides(fit.lossy).model_copy(update={"memory": Memory()}), fit.recipe


def fit_generator(recipe: Recipe, replica: Replica, explicit: Collection[str], report: Callable[[str], None]) -> Recipe:
    """Return the recipe for a job that only generates videos, each actor on a whole GPU. See `fit_to_cluster`."""
    if recipe.resources.generator.gpus and "resources.generator.gpus" not in explicit:
        recipe = recipe.with_overrides({"resources.generator.gpus": 1})
    pool = recipe.resources.generator
    recipe = recipe.with_overrides({"resources.worker_gpus": 0})  # Only the generator decides whether a GPU is needed.
    if is_own_instance():
        _require_local_gpus(recipe, pool.gpus, "ray job submit")
        if pool.cpus > (cpus := ray.cluster_resources().get("CPU", 0)):
            problem = f"a generator needs {pool.cpus:g} of this machine's {cpus:g} CPUs"
            raise MagicIDError(problem, "lower resources.generator.cpus")
    fit = _fit(recipe, _cluster_gpus(recipe, report), explicit, report, replica) if pool.gpus else None
    return fit.recipe if fit else recipe


def _cluster_gpus(recipe: Recipe, report: Callable[[str], None]) -> list[Gpu]:
    if is_own_instance():
        return local_gpus()
    if nodes := gpu_support.gpu_nodes():
        return _gpus_of(nodes)
    if not requirements.requests_gpus(recipe) or recipe.memory.gpu_gib or recipe.backbone.path.startswith("world:"):
        return []
    report("Waiting for a GPU node, to fit the recipe to its memory. Set --memory.gpu_gib to start without it.")
    options = {"num_cpus": 0, "num_gpus": 0.01, "max_calls": 1}  # The request makes an autoscaler add a node.
    return run_task(options, RELEASE_ONLY, _node_gpus)


def _fit(
    recipe: Recipe,
    gpus: list[Gpu],
    explicit: Collection[str],
    report: Callable[[str], None],
    replica: Replica | None = None,
) -> fitting.Fit | None:
    """Choose and report the settings. Return None if the recipe needs no GPU, or the GPUs' memory is unknown."""
    gpu_gib = usable_gib(recipe, gpus, trains=replica is None)
    if not requirements.requests_gpus(recipe):
        return None
    if not gpu_gib:
        report("The GPU's memory is unknown, so no memory-saving setting was chosen. Set --memory.gpu_gib to give it.")
        return None
    if held := other_programs(recipe, gpus):
        report(held)
    fit = fitting.require_fit(
        _with_host_memory(recipe, gpus), sizes(recipe), gpu_gib, explicit=explicit, replica=replica
    )
    for line in (fit.summary(), *fit.warnings()):
        report(line)
    return fit


def _require_local_gpus(recipe: Recipe, needed: float, submit: str = "magicid submit") -> None:
    """Raise MagicIDError if the job needs a GPU, and this machine has too few or torch cannot use them."""
    available = ray.cluster_resources()
    if requirements.requests_gpus(recipe) and (error := gpu_support.own_instance_error()):
        raise error
    if needed > available.get("GPU", 0):
        raise MagicIDError(
            f"recipe {recipe.name} needs {needed:g} of this machine's {available.get('GPU', 0):g} GPUs",
            f"check `nvidia-smi` and CUDA_VISIBLE_DEVICES, send the job to a cluster with `{submit}`, or use the "
            "recipe demo",
        )


def _gpus_of(nodes: list[str]) -> list[Gpu]:
    return [gpu for gpus in gpu_support.probe_nodes(nodes, _node_gpus) for gpu in gpus]
