"""Compares what a recipe needs with what `magicid.utils.machine` finds: the driver, GPU memory, host memory and CPUs.

A shortage is an error if counted sizes show it. It is a warning if it rests on a guess, or if the machine has no GPU
and so presumably only downloads the models or submits the job.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Sequence

from magicid.errors import MagicIDError
from magicid.models.locations import resolve
from magicid.operations.planning import fitting, memory
from magicid.operations.planning.detection import _with_host_memory, check_generation, other_programs, planned_gib
from magicid.operations.planning.findings import Finding, Level
from magicid.operations.planning.sizes import Sizes, sizes
from magicid.recipe import Recipe
from magicid.rewards import registry
from magicid.utils import devices, machine
from magicid.utils.machine import Gpu

JOB, ENDPOINT = "memory of the job", "memory of the endpoint"  # subjects of findings
_LEAST_PROCESS_GIB = 2.0  # Ray, the driver and a worker with torch, before any model is loaded
_CPU_JOB_GIB = 7  # The processes of the demo, which is the smallest job, peak at 6.4 GiB.


def requests_gpus(recipe: Recipe) -> bool:
    """Return whether the recipe's job cannot start without a GPU."""
    return bool(recipe.resources.worker_gpus or recipe.resources.generator.gpus)


def host_gib(recipe: Recipe, gpu_gib: float) -> int:
    """Return the estimated host memory in GiB that the job needs for each GPU of this size. Raises BackboneError."""
    return math.ceil(fitting.fit(recipe, sizes(recipe), gpu_gib).host_gib)


def cpus(recipe: Recipe) -> float:
    """Return the fewest CPUs with which the job finishes. Any further work waits until CPUs are free."""
    return max(_phase_cpus(recipe), _training_cpus(recipe))


def require_machine(recipe: Recipe, explicit: Collection[str] = ()) -> list[str]:
    """Check before a download that this machine can finish a run, and return the warnings.

    Raises:
        MagicIDError: the recipe needs a GPU and the machine has one, but it cannot finish the run.
    """
    if not requests_gpus(recipe):
        return []
    if not (machine.local_gpus() or machine.has_nvidia_device()):
        return [f"this machine has no visible NVIDIA GPU, so recipe {recipe.name} must run on another one"]
    try:
        return enforce(finding for finding in findings(recipe, explicit) if finding.subject != ENDPOINT)
    except MagicIDError as error:
        elsewhere = "if another machine will train, repeat the command with CUDA_VISIBLE_DEVICES='' before it"
        raise MagicIDError(error.problem, f"{error.action.rstrip('.')}; {elsewhere}") from None


def enforce(found: Iterable[Finding]) -> list[str]:
    """Raise the first error among the findings as a MagicIDError, or else return their warnings as lines."""
    warnings = []
    for finding in found:
        if finding.level == "error":
            raise MagicIDError(f"{finding.subject}: {finding.problem}", finding.action)
        if finding.level == "warning":
            warnings.append(finding.line())
    return warnings


def findings(
    recipe: Recipe,
    explicit: Collection[str] = (),
    *,
    cluster_cpus: float | None = None,
    cluster_gpu_gib: float | None = None,
) -> Iterator[Finding]:
    """Compare a recipe's needs with this machine, or with a cluster as far as its figures are given.

    Args:
        explicit: dotted recipe keys that the user set, which are not changed to fit the GPU.
    """
    gpus = [] if cluster_gpu_gib else machine.local_gpus()
    if not cluster_gpu_gib and (error := devices.cuda_error()):
        if requests_gpus(recipe):
            yield Finding("error", "NVIDIA driver", error.problem, error.action)
        else:
            yield Finding("warning", "NVIDIA driver", f"{error.problem}, so the job uses the CPU", error.action)
    if gpus and machine.gpu_numbers_may_differ():
        problem = f"CUDA numbers the GPUs differently from nvidia-smi, so it may not use the {gpus[0].name}"
        yield Finding("warning", "GPU", problem, "set CUDA_DEVICE_ORDER=PCI_BUS_ID")
    try:
        if recipe.backbone.path.startswith("world:"):
            resolve(recipe.backbone.path)  # a missing face-world model has no published sizes
        size = sizes(recipe)
    except MagicIDError:  # the check of the weights reports what is wrong with the folder
        pass
    else:
        if requests_gpus(recipe):
            yield from _gpu_memory(recipe, size, gpus, cluster_gpu_gib or planned_gib(recipe, gpus), explicit)
        else:
            yield from _cpu_memory(recipe, size)
    if cluster_cpus is not None:
        yield from compare_cpus(recipe, cluster_cpus)
    else:
        level: Level = "error" if gpus or not requests_gpus(recipe) else "warning"
        yield from compare_cpus(recipe, machine.cpus(), level, "this machine's ")


def compare_host_memory(job: fitting.Fit, gpus: int) -> Finding:
    """Compare the host memory that a job needs on this machine's `gpus` GPUs with what this process may use."""
    available = machine.memory_bytes() / memory.GIB
    each = f" for each of {gpus} GPUs" if gpus > 1 else ""
    problem = f"the job needs about {math.ceil(job.host_gib)} GiB{each}, and may use {available:.1f} GiB"
    if job.host_gib * gpus <= available:
        return Finding("ok", "host memory", problem, "")
    action = machine.more_memory_advice()
    offloaded = max(need.offloaded for need in job.needs.values())
    if offloaded + _LEAST_PROCESS_GIB > available:
        problem += f"; the tensors that it offloads from the GPU alone take {offloaded:.0f} GiB"
        return Finding("error", "host memory", problem, f"{action}, or use a larger GPU")
    return Finding("warning", "host memory", f"{problem}, so its workers may be killed", action)


def compare_cpus(recipe: Recipe, available: float, level: Level = "error", owner: str = "") -> Iterator[Finding]:
    """Compare the CPUs for clips and for training with those of `owner`. A shortage gets the given level."""
    for subject, needed, keys in (
        ("CPUs for Ray Data", _phase_cpus(recipe), "resources.*.cpus"),
        ("CPUs for training", _training_cpus(recipe), "resources.worker_cpus"),
    ):
        problem = f"needs {needed:g} of {owner}{available:g} CPUs"
        if needed <= available:
            yield Finding("ok", subject, problem, "")
        else:
            yield Finding(level, subject, f"{problem}, so it would never start", f"lower {keys}, or use more CPUs")


def _phase_cpus(recipe: Recipe) -> float:
    """Return the CPUs of the largest phase of `ray_jobs.clips.layout`: one GPU process, and one with CPU scorers."""
    generator = recipe.resources.generator
    if not any(reward.pool(recipe).gpus for reward in registry.declared(recipe).values()):
        return generator.cpus  # One process holds all models.
    scorers = [reward.pool(recipe) for reward in registry.needed(recipe)]
    on_gpu = max([generator.cpus, *(pool.cpus for pool in scorers if pool.gpus)])
    return on_gpu + max((pool.cpus for pool in scorers if not pool.gpus), default=0.0)


def _training_cpus(recipe: Recipe) -> float:
    return recipe.resources.workers_per_slot * recipe.resources.worker_cpus


def _cpu_memory(recipe: Recipe, size: Sizes) -> Iterator[Finding]:
    available = machine.memory_bytes() / memory.GIB
    workers = max(1, recipe.resources.slots) * recipe.resources.workers_per_slot
    action = "lower resources.slots, or sampling.frames, height or width"
    yield _compare("memory of the trainers", memory.training_memory(recipe, size), available / workers, action)
    yield _compare("memory of a generator", memory.sampling_memory(recipe, size), available, action)
    yield _cpu_job_memory()


def _cpu_job_memory() -> Finding:
    """Compare the total memory of a CPU job's processes with this machine's limit."""
    available = machine.memory_bytes() / memory.GIB
    problem = f"a job on the CPU needs about {_CPU_JOB_GIB} GiB, and may use {available:.1f} GiB"
    if available >= _CPU_JOB_GIB:
        return Finding("ok", "host memory", problem, "")
    return Finding("warning", "host memory", f"{problem}, so its workers may be killed", machine.more_memory_advice())


def _gpu_memory(
    recipe: Recipe, size: Sizes, gpus: Sequence[Gpu], gpu_gib: float, explicit: Collection[str]
) -> Iterator[Finding]:
    for gpu in {gpu.name: gpu for gpu in gpus}.values():
        try:
            check_generation(recipe, gpu)
        except MagicIDError as error:
            yield Finding("error", "GPU", error.problem, error.action)
    if not gpu_gib:
        minimum_gib = fitting.fit(recipe, size, 0.0, explicit=explicit).peak_gib
        needed = f"the job needs one with at least {minimum_gib:.1f} GiB"
        if unknown := next((gpu for gpu in gpus if not gpu.gib), None):
            problem = f"nvidia-smi does not report the memory of the GPU {unknown.name}; {needed}"
            yield Finding("warning", JOB, problem, "give its size with --memory.gpu_gib, also for the run")
        else:
            problem = f"this machine has no GPU to compare with; {needed}"
            yield Finding("ok", JOB, problem, "give the cluster's GPU size with --gpu-gib")
        return
    job, endpoint = fitting.fit_job_and_endpoint(_with_host_memory(recipe, gpus), size, gpu_gib, explicit)
    held = other_programs(recipe, gpus)
    for subject, fit in ((JOB, job), (ENDPOINT, endpoint)):
        if not fit.fits:
            rejection = fitting.rejection(fit, size)
            action = f"{rejection.action}. {held}" if held else rejection.action
            yield Finding("error" if fit is job else "warning", subject, rejection.problem, action)
            continue
        yield Finding("ok", subject, f"{fit.summary()} {held}" if held and fit is job else fit.summary(), "")
        yield from (Finding("warning", subject, warning, "") for warning in fit.warnings())
    for name, need in job.needs.items():
        yield _compare(f"memory of {name.removesuffix(' of clips')}", need, gpu_gib, f"see the {JOB}")
    if gpus and job.fits:
        yield compare_host_memory(job, len(gpus))


def _compare(subject: str, need: memory.MemoryNeed, available_gib: float, action: str) -> Finding:
    parts = f"weights {need.weights:.1f}, adapters {need.adapters:.1f}, activations {need.activations:.1f}"
    parts += f", CUDA {need.overhead:.1f}" if need.overhead else ""
    problem = f"about {need.total:.1f} of {available_gib:.1f} GiB ({parts})"
    return (
        Finding("ok", subject, problem, "")
        if need.total <= available_gib
        else Finding("error", subject, problem, action)
    )
