"""Fair queues with deadlines for the API's slow work, such as moderation and thumbnails.

Work waits in a queue without holding a thread, and tenants take turns. Work that is not expected to finish in time is
rejected at once, so that no capacity goes to requests that would time out. Work that has started is finished.

Single tasks do not show how well the work runs in parallel. A task that is in time only at the queue's throughput
under load is therefore admitted tentatively: it waits until starting it cannot make the running tasks late.
"""

from __future__ import annotations

import asyncio
import statistics
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from magicid.utils import machine

MAX_PER_TENANT = 100
IMAGE_DEADLINE_S = 50.0  # An <img> does not retry, so it may wait almost as long as gateways often allow.
_MIN_SAMPLES = 3  # The first task may also load a model.
_RECENT = 15
_RETRY_S = 5.0


class Overloaded(Exception):
    """The work was not started. `is_tenant_limit` says whether the tenant has `MAX_PER_TENANT` unfinished tasks."""

    def __init__(self, message: str, retry_after_s: float = _RETRY_S, *, is_tenant_limit: bool = False) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s
        self.is_tenant_limit = is_tenant_limit


@dataclass(eq=False)
class _Task:
    tenant: str
    cost: float
    within_s: float
    is_tentative: bool = False
    used_s: float = 0.0
    turn: Future[None] = field(default_factory=Future)


class WorkQueue:
    """The queue for one kind of work in one process. Any thread's event loop may use it.

    Args:
        name: What requests wait for, as their errors call it.
        slots, tenant_slots: The number of tasks that run at once, in total and for one tenant.
        max_tasks: With this many unfinished tasks, only a tenant without any may add one.
        clock: Returns monotonic seconds, by which the tasks' durations are measured.
    """

    def __init__(
        self,
        name: str,
        slots: int,
        tenant_slots: int,
        max_tasks: int = 150,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._name = name
        self._slots = slots
        self._tenant_slots = tenant_slots
        self._max_tasks = max_tasks
        self._clock = clock
        self._charged_at = clock()
        self._threads = ThreadPoolExecutor(slots, thread_name_prefix=name)
        self._lock = threading.Lock()
        self._tasks: dict[str, list[_Task]] = {}  # The unfinished tasks by tenant, in the order of the tenants' turns.
        self._running: set[_Task] = set()
        self._seconds_per_cost: deque[float] = deque(maxlen=_RECENT)
        self._seconds_under_load: deque[float] = deque(maxlen=_RECENT)  # The same, from times when tasks waited.

    async def start[Result](
        self, tenant: str, work: Callable[[], Result], within_s: float, cost: float = 1.0
    ) -> asyncio.Future[Result]:
        """Wait for the tenant's turn, start blocking work in one of this queue's threads, and return its future.

        Args:
            cost: The expected duration, relative to the queue's other work.

        Raises:
            Overloaded: The work is not expected to finish within `within_s` seconds, or has not started by then.
        """
        task = await self._wait(_Task(tenant, cost, within_s))
        future = self._threads.submit(work)
        future.add_done_callback(lambda _: self._leave(task))  # The slot stays taken even if the client disconnects.
        return asyncio.wrap_future(future)

    async def run[Result](self, tenant: str, work: Callable[[], Result], within_s: float) -> Result:
        """Do what `start` does, and return the work's result."""
        return await (await self.start(tenant, work, within_s))

    @asynccontextmanager
    async def turn(self, tenant: str, within_s: float) -> AsyncIterator[None]:
        """Hold a slot for asynchronous work. Raises Overloaded as `start` does."""
        task = await self._wait(_Task(tenant, 1.0, within_s))
        try:
            yield
        finally:
            self._leave(task)

    async def _wait(self, task: _Task) -> _Task:
        with self._lock:
            self._admit(task)
            self._tasks.setdefault(task.tenant, []).append(task)
            self._give_turns()
        try:
            if not task.turn.done():
                await asyncio.wait([asyncio.wrap_future(task.turn)], timeout=task.within_s)
            if not task.turn.done():
                raise self._overloaded()
        except BaseException:
            self._leave(task)
            raise
        return task

    def _admit(self, task: _Task) -> None:
        own = self._tasks.get(task.tenant, [])
        if len(own) >= MAX_PER_TENANT:
            message = f"{len(own)} of your requests are waiting for {self._name}: send fewer at once"
            raise Overloaded(message, is_tenant_limit=True)
        if own and sum(map(len, self._tasks.values())) >= self._max_tasks:
            raise self._overloaded()
        # An idle queue accepts anything, which also corrects an estimate from the time of an outage.
        if self._tasks and len(self._seconds_per_cost) >= _MIN_SAMPLES:
            backlogs = {tenant: sum(each.cost for each in tasks) for tenant, tasks in self._tasks.items()}
            needed = backlogs.pop(task.tenant, 0.0) + task.cost
            total = needed + sum(min(needed, backlog) for backlog in backlogs.values())  # Each gets an equal share.
            recent_s = statistics.median(self._seconds_per_cost)
            under_load = self._seconds_under_load
            loaded_s = statistics.median(under_load) if len(under_load) >= _MIN_SAMPLES else recent_s / self._slots
            if (late_s := total * min(recent_s, loaded_s) - task.within_s) > 0:
                raise self._overloaded(min(late_s + _RETRY_S, task.within_s))
            task.is_tentative = total * recent_s > task.within_s

    def _may_start(self, task: _Task) -> bool:
        if not (task.is_tentative and self._running):
            return True
        total = task.cost + sum(each.cost for each in self._running)
        return total * statistics.median(self._seconds_per_cost) <= task.within_s

    def _overloaded(self, retry_after_s: float = _RETRY_S) -> Overloaded:
        return Overloaded(f"too many requests are waiting for {self._name}: retry later", retry_after_s)

    def _give_turns(self) -> None:
        self._charge_running()
        while len(self._running) < self._slots:
            running = {tenant: len(self._running.intersection(tasks)) for tenant, tasks in self._tasks.items()}
            ready = [name for name, count in running.items() if count < min(self._tenant_slots, len(self._tasks[name]))]
            ready = [name for name in ready if self._may_start(self._tasks[name][running[name]])]
            if not ready:
                return
            tenant = min(ready, key=running.__getitem__)
            task = self._tasks[tenant][running[tenant]]  # A tenant's tasks start in their order of arrival.
            self._running.add(task)
            task.turn.set_result(None)

    def _leave(self, task: _Task) -> None:
        with self._lock:
            self._charge_running()
            if task in self._running:
                if sum(map(len, self._tasks.values())) > len(self._running):
                    self._seconds_under_load.append(task.used_s / task.cost)
                self._running.remove(task)
                self._seconds_per_cost.append(task.used_s / task.cost)
                self._tasks[task.tenant] = self._tasks.pop(task.tenant)  # The tenant has had its turn.
            self._tasks[task.tenant].remove(task)
            if not self._tasks[task.tenant]:
                del self._tasks[task.tenant]
            self._give_turns()

    def _charge_running(self) -> None:
        """Divide the elapsed time among the running tasks, which gives the throughput whether or not they overlap."""
        now = self._clock()
        for task in self._running:
            task.used_s += (now - self._charged_at) / len(self._running)
        self._charged_at = now


class WorkQueues:
    """The queues of an API process."""

    def __init__(self) -> None:
        # Several checks run at once, for a service's parallel requests and so that a short text can pass a long one.
        self.text_moderation = WorkQueue("moderation", slots=32, tenant_slots=8)
        self.image_moderation = WorkQueue("moderation", slots=32, tenant_slots=8)
        self.photo_checks = WorkQueue("the photo check", slots=8, tenant_slots=4, max_tasks=16)  # Each holds a file.
        decoders = min(4, max(1, machine.cpus() // 2))  # Each uses a core, and half of the cores stay free for polls.
        self.video_decoders = WorkQueue("the video decoder", slots=decoders, tenant_slots=2)
        self.previews = WorkQueue("preview images", slots=2, tenant_slots=2)  # Each decoder uses a core.
        # Each decodes and encodes a whole clip, and a reviewer asks for a dozen at once.
        encoders = max(2, decoders)
        self.test_clips = WorkQueue("test clips", slots=encoders, tenant_slots=encoders)
        # These take far less time than previews, so one queue could not estimate the waits of both.
        self.small_images = WorkQueue("stills and avatars", slots=4, tenant_slots=2)
        self.verdicts = WorkQueue("verdicts", slots=8, tenant_slots=4)  # Each reads several files of the run.
        self.removals = WorkQueue("deletions", slots=16, tenant_slots=8)
