"""Compares what a recipe needs with what `magicid.utils.machine` finds: the driver, GPU memory, host memory and CPUs.

A shortage is an error if counted sizes show it. It is a warning if it rests on a guess, or if the machine has no GPU
and so presumably only downloads the models or submits the job.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from magicid.clips import distillation
from magicid.errors import BackboneError, MagicIDError, RecipeError, StorageError
from magicid.models.locations import resolve
from magicid.operations.planning import _fitting, _memory
from magicid.operations.planning._machine import Machine
from magicid.operations.planning.detection import check_generation, other_programs
from magicid.operations.planning.findings import Finding, Level
from magicid.operations.planning.sizes import Sizes, sizes
from magicid.recipe import Recipe
from magicid.rewards import registry
from magicid.utils import devices, machine
from magicid.utils._process_limits import read_host_memory
from magicid.utils.machine import Gpu

JOB, ENDPOINT = "memory of the job", "memory of the endpoint"  # subjects of findings
_VIDEO = "memory of `generate`"
_CPU_JOB_GIB = 7  # The processes of the demo, which is the smallest job, peak at 6.4 GiB.


def requests_gpus(recipe: Recipe) -> bool:
    """Return whether the recipe's job cannot start without a GPU."""
    return bool(recipe.resources.worker_gpus or recipe.resources.generator.gpus)


def host_gib(recipe: Recipe, gpu_gib: float) -> int:
    """Return the estimated host memory in GiB that the job needs for each GPU of this size. Raises BackboneError."""
    return math.ceil(_fitting.fit(recipe, sizes(recipe), gpu_gib).host_gib)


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
        return enforce(finding for finding in findings(recipe, explicit) if finding.subject not in (ENDPOINT, _VIDEO))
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
    if cluster_gpu_gib:
        described = Machine()
        recipe = recipe._with_memory(gpu_gib=cluster_gpu_gib)
    else:
        described = Machine.local()
        yield from check_driver(recipe, described.gpus)
    yield from _memory_findings(recipe, described, explicit)
    if cluster_cpus is not None:
        yield from compare_cpus(recipe, cluster_cpus)
    else:
        level: Level = "error" if described.gpus or not requests_gpus(recipe) else "warning"
        yield from compare_cpus(recipe, machine.cpus(), level, "this machine's ")


def check_driver(recipe: Recipe, gpus: Sequence[Gpu]) -> Iterator[Finding]:
    """Check that torch can use this machine's GPUs for the recipe."""
    if error := devices.cuda_error():
        if requests_gpus(recipe):
            yield Finding("error", "NVIDIA driver", error.problem, error.action)
        else:
            yield Finding("warning", "NVIDIA driver", f"{error.problem}, so the job uses the CPU", error.action)
    if gpus and machine.gpu_numbers_may_differ():
        problem = f"CUDA numbers the GPUs differently from nvidia-smi, so it may not use the {gpus[0].name}"
        yield Finding("warning", "GPU", problem, "set CUDA_DEVICE_ORDER=PCI_BUS_ID")
    for gpu in {gpu.name: gpu for gpu in gpus}.values():
        try:
            check_generation(recipe, gpu)
        except MagicIDError as too_old:
            yield Finding("error", "GPU", too_old.problem, too_old.action)


def _memory_findings(recipe: Recipe, described: Machine, explicit: Collection[str]) -> Iterator[Finding]:
    try:
        if recipe.backbone.path.startswith("world:"):
            resolve(recipe.backbone.path)  # a missing face-world model has no published sizes
        size = sizes(recipe)
    except MagicIDError:  # the check of the weights reports what is wrong with the folder
        return
    yield from _gpu_memory(recipe, size, described, explicit) if requests_gpus(recipe) else _cpu_memory(recipe, size)


def compare_host_memory(job: _fitting.Fit, gpus: int) -> Finding:
    """Compare the host memory that a job needs on this machine's `gpus` GPUs with what this process may use."""
    return Machine(host=read_host_memory(), processes=gpus).compare_host_memory(job)


def compare_cpus(recipe: Recipe, available: float, level: Level = "error", owner: str = "") -> Iterator[Finding]:
    """Compare the CPUs for clips and for training with those of `owner`. A shortage gets the given level."""
    for subject, needed, keys in (
        ("CPUs for Ray Data", _phase_cpus(recipe), "resources.*.cpus"),
        ("CPUs for training", _training_cpus(recipe), "resources.worker_cpus"),
    ):
        problem = f"needs {needed:g} of {owner}{available:g} CPUs"
        shortage = Finding(level, subject, problem, f"lower {keys}, or use more CPUs")
        yield _unless_enough(shortage, needed, available, ", so it would never start")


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
    available = machine.memory_bytes() / _memory.GIB
    workers = max(1, recipe.resources.slots) * recipe.resources.workers_per_slot
    action = "lower resources.slots, or sampling.frames, height or width"
    yield _compare("memory of the trainers", _memory.training_memory(recipe, size), available / workers, action)
    yield _compare("memory of a generator", _memory.sampling_memory(recipe, size), available, action)
    yield check_cpu_job_memory()


def check_cpu_job_memory() -> Finding:
    """Compare the total memory of a CPU job's processes with this machine's limit."""
    available = machine.memory_bytes() / _memory.GIB
    problem = f"a job on the CPU needs about {_CPU_JOB_GIB} GiB, and may use {available:.1f} GiB"
    shortage = Finding("warning", "host memory", problem, machine.more_memory_advice())
    return _unless_enough(shortage, _CPU_JOB_GIB, available, ", so its workers may be killed")


def _gpu_memory(recipe: Recipe, size: Sizes, described: Machine, explicit: Collection[str]) -> Iterator[Finding]:
    if not described.gpu_gib(recipe):
        minimum_gib = _fitting.fit(recipe, size, 0.0, explicit=explicit).peak_gib
        needed = f"the job needs one with at least {minimum_gib:.1f} GiB"
        if unknown := next((gpu for gpu in described.gpus if not gpu.gib), None):
            problem = f"nvidia-smi does not report the memory of the GPU {unknown.name}; {needed}"
            yield Finding("warning", JOB, problem, "give its size with --memory.gpu_gib, also for the run")
        else:
            problem = f"this machine has no GPU to compare with; {needed}"
            yield Finding("ok", JOB, problem, "give the cluster's GPU size with --gpu-gib")
        return
    job = described.fit(recipe, explicit)
    yield from job_findings(job, recipe, described)
    served = recipe
    if described.gpus:  # Another machine may have the LoRA that this one lacks.
        with suppress(StorageError):  # The check of the weights reports it.
            served = as_served(recipe)
    yield from generator_findings(
        ENDPOINT, described.fit_after(job, served, explicit, _memory.Replica()), recipe, described
    )
    first_gpu = described.alone_on(0)
    videos = _memory.KnownVideos(steers=bool(recipe.sampling.steering))
    yield from generator_findings(
        _VIDEO, first_gpu.fit_after(job, recipe.without_fast_mode(), explicit, videos), recipe, first_gpu
    )
    for name, need in job.needs.items():
        yield _compare(f"memory of {name.removesuffix(' of clips')}", need, job.gpu_gib, f"see the {JOB}")


def job_findings(job: _fitting.Fit, recipe: Recipe, described: Machine) -> Iterator[Finding]:
    """Announce the job's settings and its host memory, or its rejection."""
    if not job.fits:
        yield _rejection("error", JOB, job, recipe, described)
        return
    yield from _announcement(JOB, job, other_programs(recipe, described.gpus))
    if described.gpus:
        yield described.compare_host_memory(job)


def generator_findings(subject: str, fit: _fitting.Fit, recipe: Recipe, described: Machine) -> Iterator[Finding]:
    """Announce the settings of a single process that generates videos. Its rejection does not stop the job."""
    if fit.fits:
        yield from _announcement(subject, fit)
    else:
        yield _rejection("warning", subject, fit, recipe, replace(described, processes=1))


def _announcement(subject: str, fit: _fitting.Fit, note: str = "") -> Iterator[Finding]:
    yield Finding("ok", subject, f"{fit.summary()} {note}".strip(), "")
    yield from (Finding("warning", subject, warning, "") for warning in fit.warnings())


def _rejection(level: Level, subject: str, fit: _fitting.Fit, recipe: Recipe, described: Machine) -> Finding:
    error = described.naming_limits(_fitting.rejection(fit, sizes(recipe)), recipe)
    return Finding(level, subject, error.problem, error.action)


def as_served(recipe: Recipe) -> Recipe:
    """Return the recipe without fast mode if its LoRA is unusable, as a replica runs it. Raises StorageError."""
    try:
        distillation.check(recipe)
    except RecipeError, BackboneError:
        return recipe.without_fast_mode()
    return recipe


def _compare(subject: str, need: _memory.MemoryNeed, available_gib: float, action: str) -> Finding:
    parts = f"weights {need.weights:.1f}, adapters {need.adapters:.1f}, activations {need.activations:.1f}"
    parts += f", CUDA {need.overhead:.1f}" if need.overhead else ""
    problem = f"about {need.total:.1f} of {available_gib:.1f} GiB ({parts})"
    return _unless_enough(Finding("error", subject, problem, action), need.total, available_gib)


def _unless_enough(shortage: Finding, needed: float, available: float, consequence: str = "") -> Finding:
    """Return the shortage with its consequence, or only its figures if enough is available."""
    if needed <= available:
        return replace(shortage, level="ok", action="")
    return replace(shortage, problem=shortage.problem + consequence)
