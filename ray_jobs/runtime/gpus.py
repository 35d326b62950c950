"""Chooses a job's memory-saving settings for the GPUs of its cluster, before any model is loaded."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Collection
from dataclasses import replace

import ray

from magicid.errors import MagicIDError
from magicid.operations.planning import _fitting, _requirements
from magicid.operations.planning._fit import CHECKPOINTING
from magicid.operations.planning._machine import Machine
from magicid.operations.planning._memory import Replica
from magicid.operations.planning.detection import check_generation
from magicid.recipe import Memory, Recipe
from magicid.runs.directory import Run
from ray_jobs.runtime import capacity, gpu_support
from ray_jobs.runtime.node_check import RELEASE_ONLY
from ray_jobs.runtime.ray_start import is_own_instance
from ray_jobs.runtime.tasks import run_task

_HELD_GPU_GIB = "MAGICID_HELD_GPU_GIB"  # JSON: the most GiB that other programs hold, by the GPU's model name


def remember_other_programs() -> None:
    """Record the GPU memory that is in use, for the processes of a Ray instance that this process is about to start.

    They cannot measure it themselves, because nvidia-smi's figure then includes Ray's other processes.
    """
    gpus = sorted(Machine.local().gpus, key=lambda gpu: gpu.used_gib)
    os.environ[_HELD_GPU_GIB] = json.dumps({gpu.name: gpu.used_gib for gpu in gpus})


def node_machine() -> Machine:
    """Describe this process's node without the memory of Ray's other processes, which will release it."""
    machine = Machine.local()
    if not (machine.gpus and ray.is_initialized()):
        return machine
    held = json.loads(os.environ.get(_HELD_GPU_GIB, "{}"))
    own = ray.get_runtime_context().get_node_id()  # A worker sees only its own GPUs, so Ray counts the node's.
    node_gpus = sum(node["Resources"].get("GPU", 0) for node in ray.nodes() if node["NodeID"] == own)
    return Machine(
        [replace(gpu, used_gib=held.get(gpu.name, 0.0)) for gpu in machine.gpus],
        replace(machine.host, free_gib=machine.host.gib),
        int(node_gpus) or machine.processes,
    )


def _probe_node() -> Machine:
    gpu_support.reveal_gpus()
    return node_machine()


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
        stored = run.recipe()
        # Gradient checkpointing also stays on if an earlier fit has enabled it against the user's setting.
        keys = [*(key for key in _fitting.LOSSY if key not in explicit), CHECKPOINTING]
        kept = {key: _fitting.recipe_value(stored, key) for key in keys}
        recipe = recipe.with_overrides({key: value for key, value in kept.items() if value})
        explicit = {*explicit, *_fitting.LOSSY}
    if is_local := is_own_instance():
        resources = recipe.resources
        _require_local_gpus(recipe, max(resources.worker_gpus * resources.workers_per_slot, resources.generator.gpus))
        cpus = ray.cluster_resources().get("CPU", 0)
        _requirements.enforce(_requirements.compare_cpus(recipe, cpus, owner="this machine's "))
    cannot_grow = is_local or capacity.is_slurm_allocation()
    machine = _cluster_machine(recipe, report)
    if not _requirements.requests_gpus(recipe):
        if cannot_grow:
            for warning in _requirements.enforce([_requirements.check_cpu_job_memory()]):
                report(warning)
        for gpu in machine.gpus:  # Such a job may still share the GPUs that it finds.
            check_generation(recipe, gpu)
        return recipe, recipe
    fit = machine.require_fit(recipe, explicit, None, report, report)
    if not fit.needs:  # The GPU's memory is unknown.
        return recipe, recipe
    if cannot_grow and not resumes:  # A started run may be past the stage that needs the most.
        _requirements.enforce([machine.compare_host_memory(fit)])
    return recipe.with_overrides(fit._stored).model_copy(update={"memory": Memory()}), fit.recipe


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
    if not pool.gpus:
        return recipe
    return _cluster_machine(recipe, report).require_fit(recipe, explicit, replica, report, report).recipe


def _cluster_machine(recipe: Recipe, report: Callable[[str], None]) -> Machine:
    if is_own_instance():
        return Machine.local()
    if nodes := gpu_support.gpu_nodes():
        return Machine.smallest(gpu_support.probe_nodes(nodes, _probe_node))
    if not _requirements.requests_gpus(recipe) or recipe.memory.gpu_gib or recipe.backbone.path.startswith("world:"):
        return Machine()
    report("Waiting for a GPU node, to fit the recipe to its memory. Set --memory.gpu_gib to start without it.")
    options = {"num_cpus": 0, "num_gpus": 0.01, "max_calls": 1}  # The request makes an autoscaler add a node.
    return run_task(options, RELEASE_ONLY, _probe_node)


def _require_local_gpus(recipe: Recipe, needed: float, submit: str = "magicid submit") -> None:
    """Raise MagicIDError if the job needs a GPU, and this machine has too few or torch cannot use them."""
    available = ray.cluster_resources()
    if _requirements.requests_gpus(recipe) and (error := gpu_support.own_instance_error()):
        raise error
    if needed > available.get("GPU", 0):
        raise MagicIDError(
            f"recipe {recipe.name} needs {needed:g} of this machine's {available.get('GPU', 0):g} GPUs",
            f"check `nvidia-smi` and CUDA_VISIBLE_DEVICES, send the job to a cluster with `{submit}`, or use the "
            "recipe demo",
        )
