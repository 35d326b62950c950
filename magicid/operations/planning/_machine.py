"""Describes the memory of the machine for which a process plans, and fits a recipe to it.

`plan`, `check`, `rehearse`, the job, `generate`, a batch and a replica all choose their settings through `Machine`.

The settings follow the free GPU memory, but the limit of the host memory. Host memory that other programs hold only
causes a warning, because an open browser must not make a run store float8 for good.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace

from magicid.errors import GpuMemoryError
from magicid.operations.planning import _fitting
from magicid.operations.planning._memory import Replica
from magicid.operations.planning.cards import CARDS, Card, match_device_name
from magicid.operations.planning.detection import check_generation, other_programs, planned_gib
from magicid.operations.planning.findings import Finding
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Recipe
from magicid.utils import machine
from magicid.utils._process_limits import HostMemory, read_host_memory
from magicid.utils.machine import Gpu

_LEAST_PROCESS_GIB = 2.0  # Ray, the driver and a worker with torch, before any model is loaded
_UNKNOWN_HOST = HostMemory(math.inf, math.inf, "", "")


@dataclass(frozen=True)
class Machine:
    """The GPUs on which a process may run, and its host memory. `memory.gpu_gib` and `memory.host_gib` override them.

    Attributes:
        processes: the number of GPU processes that share the host memory.
        gpu_share: the fraction of a GPU that each process may use.
    """

    gpus: Sequence[Gpu] = ()
    host: HostMemory = _UNKNOWN_HOST
    processes: int = 1
    gpu_share: float = 1.0

    @classmethod
    def local(cls) -> Machine:
        """Describe this machine as it is now, with one process on each GPU."""
        gpus = machine.local_gpus()
        return cls(gpus, read_host_memory(), len(gpus)) if gpus else cls()

    @classmethod
    def smallest(cls, nodes: Sequence[Machine]) -> Machine:
        """Describe a cluster for a process that may run on any of its nodes."""
        least_host = min(nodes, key=lambda node: node.host.gib / node.processes, default=cls())
        return replace(least_host, gpus=[gpu for node in nodes for gpu in node.gpus])

    def alone_on(self, index: int) -> Machine:
        """Describe the machine for a single process on one of its GPUs."""
        # CUDA and nvidia-smi may number different GPU models differently, so the other GPUs' sizes count too.
        gpus = [gpu if number == index else replace(gpu, used_gib=0.0) for number, gpu in enumerate(self.gpus)]
        return replace(self, gpus=gpus, processes=1)

    def gpu_gib(self, recipe: Recipe) -> float:
        """Return the GPU memory that each process may use, or 0 if it is unknown."""
        return self.gpu_share * planned_gib(recipe, self.gpus)

    def with_host_memory(self, recipe: Recipe) -> Recipe:
        """Return the recipe with each process's part of the host memory in `memory.host_gib`, unless that is set."""
        if recipe.memory.host_gib or self.host == _UNKNOWN_HOST:
            return recipe
        return recipe._with_memory(host_gib=self.host.gib / self.processes)

    def fit(self, recipe: Recipe, explicit: Collection[str], replica: Replica | None = None) -> _fitting.Fit:
        """Choose the settings as `_fitting.fit` does, without raising an error if the recipe does not fit."""
        recipe = self.with_host_memory(recipe)
        return _fitting.fit(recipe, sizes(recipe), self.gpu_gib(recipe), explicit=explicit, replica=replica)

    def fit_after(self, job: _fitting.Fit, recipe: Recipe, explicit: Collection[str], replica: Replica) -> _fitting.Fit:
        """Choose the settings of a single process that generates videos from the job's run."""
        recipe = replace(self, processes=1).with_host_memory(recipe)
        return _fitting.fit_after(job, recipe, sizes(recipe), self.gpu_gib(recipe), explicit, replica)

    def require_fit(
        self,
        recipe: Recipe,
        explicit: Collection[str],
        replica: Replica | None,
        report: Callable[[str], None],
        warn: Callable[[str], None],
    ) -> _fitting.Fit:
        """Choose and report the settings of a process that is about to start.

        If the GPU's memory is unknown, the result has the unchanged recipe and no `needs`.

        Raises:
            MagicIDError: a GPU is too old, or the GPU or host memory is too small.
        """
        for gpu in self.gpus:
            check_generation(recipe, gpu, trains=replica is None)
        if not (gpu_gib := self.gpu_gib(recipe)):
            warn("The GPU's memory is unknown, so no memory-saving setting was chosen. Give it as memory.gpu_gib.")
            return _fitting.Fit(recipe, gpu_gib, needs={}, chosen={}, replica=replica)
        try:
            found = _fitting.require_fit(
                self.with_host_memory(recipe), sizes(recipe), gpu_gib, explicit=explicit, replica=replica
            )
        except GpuMemoryError as error:
            raise self.naming_limits(error, recipe) from None
        if held := other_programs(recipe, self.gpus):
            report(held)
        report(found.summary())
        for warning in found.warnings():
            warn(warning)
        if (host := self.compare_host_memory(found)).level != "ok":
            warn(host.line())
        return found

    def naming_limits(self, error: GpuMemoryError, recipe: Recipe) -> GpuMemoryError:
        """Add to a rejection what limits this machine's memory, and how to lift that limit."""
        action = error.action
        if isinstance(error, _fitting.HostMemoryError):
            action = f"{'raise memory.host_gib' if recipe.memory.host_gib else self._host_advice}, or {action}"
        held = other_programs(recipe, self.gpus)
        return GpuMemoryError(error.problem, f"{action}. {held}" if held else action)

    def compare_host_memory(self, found: _fitting.Fit) -> Finding:
        """Compare the host memory that the processes need with the limit, and with what other programs leave."""
        host = self.host
        needed_gib = found.host_gib * self.processes
        offloaded_gib = max(need.offloaded for need in found.needs.values())
        each = f" for each of {self.processes} GPUs" if self.processes > 1 else ""
        problem = (
            f"{found._largest_process if found.replica else 'the job'} needs about {math.ceil(found.host_gib)} GiB"
            f"{each}, and may use {host.gib:.1f} GiB ({host.limit})"
        )
        if offloaded_gib + _LEAST_PROCESS_GIB > host.gib:
            problem += f"; the tensors that it offloads from the GPU alone take {offloaded_gib:.0f} GiB"
            return Finding("error", "host memory", problem, f"{host.advice}, or use a larger GPU")
        if needed_gib > host.gib:
            return Finding("warning", "host memory", f"{problem}, so it may be killed", self._host_advice)
        if needed_gib > host.free_gib:
            problem += f", but other programs leave only {host.free_gib:.1f} GiB"
            return Finding("warning", "host memory", problem, "close them first")
        return Finding("ok", "host memory", problem, "")

    @property
    def _host_advice(self) -> str:
        fewer_gpus = ", or use fewer of each machine's GPUs with CUDA_VISIBLE_DEVICES" if self.processes > 1 else ""
        return self.host.advice + fewer_gpus


def card_of_device(name: str, gib: float = 0.0) -> Card:
    """Return a device's model. An unlisted one gets a placeholder for its speed, which only a rehearsal replaces."""
    return match_device_name(name) or Card(name, CARDS["h100"].tflops, gib)
