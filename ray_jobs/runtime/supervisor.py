"""An actor on the driver's node that watches a job's GPU processes.

It hands a dead process's blocks to a living one, because Ray would repeat them only in the same actor, after waiting
for another GPU. It also quarantines a GPU that keeps crashing. `gpu_process.py` is the workers' side.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ray_jobs.runtime.actors import actor_method
from ray_jobs.runtime.gpu_health import Admission, GpuHealth, GpuId
from ray_jobs.runtime.quarantine import quarantine

_PING_S = 0.5
_log = logging.getLogger(__name__)


class Work(NamedTuple):
    """What a process is doing.

    Attributes:
        execution, items: For a pool's block, the id of its Ray Data execution, and its pickled items.
        is_shared: Whether several ranks do it. Ray ends them all if one fails, so a death says nothing about a GPU.
    """

    name: str
    execution: str = ""
    items: bytes = b""
    is_shared: bool = False


@dataclass
class _Process:
    gpu: GpuId
    work: list[Work] = field(default_factory=list)


class Supervisor:
    """The actor. Its methods run in one event loop, and accept unknown processes, because it may have restarted."""

    def __init__(self) -> None:
        self._health = GpuHealth()
        self._processes: dict[str, _Process] = {}
        self._waiting_blocks: dict[str, int] = {}  # by execution
        self._lost_blocks: defaultdict[str, list[Work]] = defaultdict(list)
        self._quarantines: dict[GpuId, asyncio.Task[None]] = {}
        self._watchers: dict[str, asyncio.Task[None]] = {}
        self._messages: list[str] = []

    @actor_method
    def open_execution(self, execution: str, blocks: int) -> None:
        """Expect this many blocks."""
        self._waiting_blocks[execution] = blocks

    @actor_method
    def close_execution(self, execution: str) -> int:
        """Forget an execution, and return how many of its blocks no process has started."""
        self._lost_blocks.pop(execution, None)
        return self._waiting_blocks.pop(execution, 0)

    @actor_method
    def has_waiting_blocks(self, execution: str) -> bool:
        """Return whether Ray Data may still send a block to a new actor."""
        return self._waiting_blocks.get(execution, 0) > 0

    @actor_method
    def admit(self, process_id: str, actor: Any, gpu: GpuId) -> Admission:
        """Decide about a new process, and watch it unless it is refused. Raises EveryItemFails."""
        if gpu in self._quarantines:  # The process took the GPU before it could be reserved.
            return Admission.REFUSED
        others = {process.gpu for process in self._processes.values()} - {gpu}
        has_alternative = not all(map(self._health.is_suspect, others)) or ray.available_resources().get("GPU", 0) >= 1
        admission = self._health.admit(gpu, has_alternative=has_alternative)
        if admission is not Admission.REFUSED:
            self._processes[process_id] = _Process(gpu)
            self._watchers[process_id] = asyncio.create_task(self._watch(process_id, actor))
        else:
            self._quarantines[gpu] = asyncio.create_task(self._quarantine(gpu))
        return admission

    @actor_method
    def begin(self, process_id: str, work: Work) -> None:
        """Record that a process starts some work."""
        if work.execution in self._waiting_blocks:
            self._waiting_blocks[work.execution] -= 1
        if process := self._processes.get(process_id):
            process.work.append(work)

    @actor_method
    def succeeded(self, process_id: str, execution: str) -> Work | None:
        """Record a success, and give the process one of its execution's lost blocks if there is any."""
        if process := self._processes.get(process_id):
            self._health.succeeded(process.gpu)
            if lost := self._lost_blocks.get(execution):
                process.work.insert(0, lost.pop(0))  # It is the likeliest cause of a further crash.
                return process.work[0]
        return None

    @actor_method
    def end(self, process_id: str, names: list[str]) -> None:
        """Record that the process's death would no longer lose this work."""
        if process := self._processes.get(process_id):
            process.work = [work for work in process.work if work.name not in names]

    @actor_method
    def exited(self, process_id: str, problem: str = "") -> None:
        """Forget a process. If it had work or reports a problem, count a crash of its GPU."""
        process = self._processes.pop(process_id, None)
        if process is None or not (problem or any(not work.is_shared for work in process.work)):
            return
        problem = problem or f"The process on {process.gpu} died, or exceeded a time limit such as fleet.clip_limit_s"
        self._health.crashed(process.gpu, process.work[0].name if process.work else process_id, problem)
        self._messages.append(f"{problem}. Its work continues in another process.")
        for work in process.work:
            if work.execution in self._waiting_blocks:
                self._lost_blocks[work.execution].append(work)

    @actor_method
    def take_messages(self) -> list[str]:
        """Remove and return the lines for the job's log."""
        messages = self._messages
        self._messages = []
        return messages

    async def _watch(self, process_id: str, actor: Any) -> None:
        with suppress(ray.exceptions.RayError):
            while True:
                with suppress(ray.exceptions.ActorUnavailableError):  # Ray has not yet decided whether it is dead.
                    await actor.__ray_ready__.options(max_task_retries=0).remote()
                await asyncio.sleep(_PING_S)
        self.exited(process_id)
        del self._watchers[process_id]

    async def _quarantine(self, gpu: GpuId) -> None:
        seconds = self._health.quarantine_seconds(gpu)
        self._messages.append(f"{gpu} keeps crashing, and gets no work for {seconds / 60:g} minutes.")
        await quarantine(gpu, seconds)
        self._health.end_quarantine(gpu)
        del self._quarantines[gpu]


_started: dict[tuple[str, str], Supervisor] = {}  # Ray ends an actor when its last handle is gone.
_starting = threading.Lock()


def start_supervisor() -> Supervisor:
    """Return the driver's supervisor. The first call in a Ray session starts it."""
    node_id = ray.get_runtime_context().get_node_id()
    with _starting:
        if (key := (node_id, _name())) not in _started:
            actor: Any = ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)(Supervisor)
            here = NodeAffinitySchedulingStrategy(node_id, soft=False)
            _started[key] = actor.options(name=_name(), scheduling_strategy=here).remote()
        return _started[key]


def find_supervisor() -> Supervisor | None:
    """Return this job's supervisor, or None if the job has requested no GPU."""
    with suppress(ValueError):
        actor: Any = ray.get_actor(_name()) if ray.is_initialized() else None
        return actor
    return None


def log_faults(supervisor: Supervisor | None) -> None:
    """Log new crashes and quarantines in the driver, which does not receive the workers' own logs."""
    for message in ray.get(supervisor.take_messages.remote()) if supervisor else ():
        _log.warning("%s", message)


def _name() -> str:
    return f"magicid-supervisor-{ray.get_runtime_context().get_job_id()}"
