"""An actor on the driver's node that watches a job's GPU processes, and keeps work off the GPUs that fail.

A failed item, such as a clip or a training, is repeated on another GPU to find out whether the first GPU is broken. Ray
cannot exclude a single GPU, so a GPU that must get no work is *reserved* by an idle actor. A *workload* is all the
items of one actor pool or training stage.

`trials.py` and `block_routing.py` hold its decisions, and `gpu_process.py` is the workers' side.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from magicid._faults import retry_outages
from magicid.runs._fault_rule import KnownFailures
from ray_jobs.runtime import capacity
from ray_jobs.runtime.actors import actor_method
from ray_jobs.runtime.block_routing import BlockRouting
from ray_jobs.runtime.deaths import explain_death
from ray_jobs.runtime.gpu_health import GpuId
from ray_jobs.runtime.quarantine import QuarantineMetrics, reserve
from ray_jobs.runtime.ray_start import is_own_instance
from ray_jobs.runtime.trials import Death, Process

_PING_S = 0.5
_MAX_PINGS_PER_S = 128  # A ping takes the actor about a millisecond, so more processes are pinged less often.
_log = logging.getLogger(__name__)


class Supervisor(BlockRouting):
    """The actor. Its methods run in one event loop, and accept unknown processes, because it may have restarted."""

    def __init__(self, is_fixed: bool) -> None:
        survey_at = functools.lru_cache(maxsize=1)(lambda _: capacity.survey())
        super().__init__(lambda: survey_at(int(time.monotonic())), is_fixed)
        self._reservations: dict[GpuId, asyncio.Task[None]] = {}
        self._watchers: dict[str, asyncio.Task[None]] = {}
        self._unexplained_deaths: dict[str, GpuId] = {}  # by process
        self._upkeep: asyncio.Task[None] | None = None

    @actor_method
    def admit(self, process_id: str, actor: Any, process: Process, memory_kills: int) -> bool | None:
        """Return whether a new process may use its GPU, or None if it must ask again. Watch it if it may.

        Args:
            memory_kills: The node's current `kernel_memory_kills`.

        Raises:
            EveryItemFails: The process's workload must stop.
        """
        self._upkeep = self._upkeep or asyncio.create_task(self._keep_up())
        if process.gpu in self._unexplained_deaths.values():
            return None
        if is_admitted := self.register(process_id, process):
            watch = self._watch(process_id, actor, process.gpu, memory_kills)
            self._watchers[process_id] = asyncio.create_task(watch)
        self._update_reservations()
        return is_admitted

    @actor_method
    def exited(self, process_id: str, death: Death = Death.EXTERNAL, problem: str = "") -> None:
        """Forget a process, and reserve its GPU if that must stay idle, before Ray can replace the process."""
        super().exited(process_id, death, problem)
        self._update_reservations()

    async def _watch(self, process_id: str, actor: Any, gpu: GpuId, memory_kills: int) -> None:
        error = await _wait_for_death(actor, lambda: ping_interval_s(len(self._watchers)))
        death = Death.EXTERNAL
        if self._find(process_id):
            self._unexplained_deaths[process_id] = gpu
            death = await explain_death(error, gpu.node_id, memory_kills)
            del self._unexplained_deaths[process_id]
        self.exited(process_id, death)
        del self._watchers[process_id]

    async def _keep_up(self) -> None:
        metrics = QuarantineMetrics()
        while True:
            await asyncio.sleep(_PING_S)
            with suppress(OSError, ray.exceptions.RayError):  # The driver reports a lost head.
                self.check_waits()
                self._update_reservations()
                metrics.report(
                    {gpu for gpu in self._health.quarantined() if gpu.node_id in self._survey().gpus_by_node}
                )

    def _update_reservations(self) -> None:
        idle = self.idle_gpus()
        for gpu in self._reservations.keys() - idle:
            self._reservations.pop(gpu).cancel()
        for gpu in idle - self._reservations.keys():
            self._reservations[gpu] = asyncio.create_task(reserve(gpu))


def ping_interval_s(processes: int) -> float:
    """Return the seconds between two pings of one process, if the supervisor watches this many."""
    return max(_PING_S, processes / _MAX_PINGS_PER_S)


async def _wait_for_death(actor: Any, interval_s: Callable[[], float]) -> ray.exceptions.RayError:
    while True:
        try:
            with suppress(ray.exceptions.ActorUnavailableError):  # Ray has not yet decided whether it is dead.
                await actor.__ray_ready__.options(max_task_retries=0).remote()
        except ray.exceptions.RayError as error:
            return error
        await asyncio.sleep(interval_s())


_started: dict[tuple[str, str], Supervisor] = {}  # Ray ends an actor when its last handle is gone.
_starting = threading.Lock()


def start_supervisor() -> Supervisor:
    """Return the driver's supervisor. The first call in a Ray session starts it."""
    node_id = ray.get_runtime_context().get_node_id()
    with _starting:
        if (key := (node_id, _name())) not in _started:
            actor: Any = ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)(Supervisor)
            here = NodeAffinitySchedulingStrategy(node_id, soft=False)
            _started[key] = actor.options(name=_name(), scheduling_strategy=here).remote(is_own_instance())
        return _started[key]


def find_supervisor() -> Supervisor | None:
    """Return this job's supervisor, or None if the job has requested no GPU."""
    with suppress(ValueError):
        actor: Any = ray.get_actor(_name()) if ray.is_initialized() else None
        return actor
    return None


@contextmanager
def supervised_workload(gpus_per_item: int, known: KnownFailures | None) -> Iterator[str]:
    """Yield the name of a new workload. Afterwards, add the items that crashed a process to `known`.

    Processes that end after the block count against no GPU.
    """
    supervisor = start_supervisor()
    name = uuid.uuid4().hex
    ray.get(supervisor.open_workload.remote(name, gpus_per_item, retry_outages(known.names) if known else ()))
    try:
        yield name
    finally:
        with suppress(ray.exceptions.RayError):  # The block's own error says more about a lost cluster.
            crashed = ray.get(supervisor.close_workload.remote(name)) if ray.is_initialized() else set()
            for key in crashed:
                if known:
                    known.add(key)
            log_faults(find_supervisor())


def log_faults(supervisor: Supervisor | None) -> None:
    """Log new failures and quarantines in the driver, which does not receive the workers' own logs."""
    for message in ray.get(supervisor.take_messages.remote()) if supervisor else ():
        _log.warning("%s", message)


def _name() -> str:
    return f"magicid-supervisor-{ray.get_runtime_context().get_job_id()}"
