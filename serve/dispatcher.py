"""Keeps the engine replicas busy, and the records tidy: one of these runs per endpoint.

Replicas take jobs from the database themselves. What they get from here are nudges: one `work()` call in flight for
each video that should be denoised now. Serve scales replicas on calls in flight, so the number of nudges is the
scaling: as many as are needed to be done within `drain_s`. If this actor dies, Serve starts it again and nothing is
lost, because the queue is the database.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Sequence

from magicid.errors import StorageError
from serve import clips
from serve.database import UNAVAILABLE_ERRORS
from serve.readiness import CLIPS
from serve.records.jobs import JobStore, TenantQueue
from serve.settings import ServeSettings

HARDLY, OF_SO_MANY = 0.2, 10  # so small a share of so many videos is no bad luck: half of all are verified

_log = logging.getLogger("magicid.serve")
POLL_S = 0.1
TIDY_S = 2.0


def nudges_wanted(open_jobs: int, job_s: float, settings: ServeSettings) -> int:
    """How many videos should be in progress at once.

    With n replicas of `max_batch` rows the queue takes open_jobs * job_s / (n * max_batch) seconds; n is the least that
    keeps this within `drain_s`, at least 1 and at most `max_replicas`.

    Args:
        job_s: how long a video takes in a full batch, as lately seen; 0 while that is not known.
    """
    if open_jobs == 0:
        return 0
    replicas = math.ceil(open_jobs * job_s / (settings.max_batch * settings.drain_s)) if job_s else 1
    replicas = min(max(replicas, 1, settings.min_replicas), settings.max_replicas)
    return min(open_jobs, replicas * settings.max_batch)


class Dispatcher:
    """Nudges, lapsed leases, retention and webhooks.

    Args:
        work: makes one `work()` call.
        deliver: sends the webhooks that are due.
        is_alive: whether a worker's process is there, by its name. Where that cannot be known, leases alone tell.
        tell: writes to the log what keeps videos from being made, and returns it, by the names of `serve.readiness`.
        measure: tells the queues of the tenants.
    """

    def __init__(
        self,
        settings: ServeSettings,
        jobs: JobStore,
        work: Callable[[], Awaitable[None]],
        deliver: Callable[[], object],
        tell: Callable[[], Collection[str]] = tuple,
        measure: Callable[[Sequence[TenantQueue]], object] = lambda _: None,
        is_alive: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self.settings, self.jobs, self.work, self.is_alive = settings, jobs, work, is_alive
        self.seen: set[str] = set()  # workers with jobs that were alive
        self.named: set[tuple[str, str]] = set()  # people who were found to be hardly ever verified
        own = (self.learn, self.reclaim, self.expire, self.look, self.name_unlike)
        chores = (*own, deliver, lambda: measure(jobs.waiting_by_tenant()))
        self.chores = [functools.partial(asyncio.to_thread, chore) for chore in chores]
        self.in_flight: set[asyncio.Future[None]] = set()
        self.job_s = 0.0
        self.tell, self.holds_back = tell, False

    async def run(self) -> None:
        """Until cancelled. A failure is logged once, and the next round tries again."""
        await asyncio.gather(self._rounds(self.nudge, POLL_S), *(self._rounds(each, TIDY_S) for each in self.chores))

    async def _rounds(self, one: Callable[[], Awaitable[object]], pause_s: float) -> None:
        failed = False
        while True:
            try:
                await one()
            except (StorageError, *UNAVAILABLE_ERRORS):  # which `tell` tells
                failed = True
            except Exception:
                if not failed:
                    _log.exception("a round of the dispatcher failed; it goes on")
                failed = True
            else:
                failed = False
            await asyncio.sleep(TIDY_S if failed else pause_s)

    async def nudge(self) -> None:
        """Bring the calls in flight up to what the queue wants."""
        ended = [task for task in self.in_flight if task.done()]
        self.in_flight.difference_update(ended)
        if [task for task in ended if _lost(task)]:
            await asyncio.to_thread(self.reclaim)
        work = await asyncio.to_thread(self.jobs.open_work)
        wanted = nudges_wanted(work.queued + work.in_progress, self.job_s, self.settings)
        for _ in range(0 if self.holds_back else min(wanted - len(self.in_flight), work.queued)):
            self.in_flight.add(asyncio.ensure_future(self.work()))

    def look(self) -> None:
        """See what is in the way. Videos that could not be stored wait: made in vain, they would fail in the end."""
        self.holds_back = CLIPS in self.tell()

    def learn(self) -> None:
        """See in the records how long videos take."""
        self.job_s = self.jobs.pace()

    def reclaim(self) -> None:
        """Jobs of lost workers go back to the queue: at once where the process is gone, else when leases lapse."""
        for job in self.jobs.reclaim(self._dead()):
            told = {"job": job.id, "status": job.status, "attempt": job.attempt}
            _log.warning(
                "job %s lost its worker: now %s, attempt %d",
                *told.values(),
                extra=told | {"request_id": job.request_id},
            )

    def name_unlike(self) -> None:
        """Tell the operator, once, of each person whose videos hardly ever show them."""
        for found in self.jobs.verified(None):
            name = (found.identity_id, found.version)
            if found.videos >= OF_SO_MANY and found.verified < HARDLY * found.videos and name not in self.named:
                self.named.add(name)
                _log.warning(
                    "%s@%s: only %d of %d videos were verified as the person; train on more or other photos, or longer",
                    *name, found.verified, found.videos, extra={"identity": name[0], "version": name[1]},
                )  # fmt: skip

    def _dead(self) -> set[str]:
        """Workers with jobs that were alive and are not. Another cluster's, on one database, were never seen alive."""
        holders = self.jobs.workers()
        alive = {worker for worker in holders if self.is_alive(worker)}
        self.seen = alive | (self.seen & holders)
        return self.seen - alive

    def expire(self) -> None:
        """Videos past their time are removed: first the file, so that none is left that no record names."""
        gone = []
        for job in self.jobs.expired():
            try:
                clips.remove_all(self.settings.clips_location, job)
                gone.append(job.id)
            except StorageError as error:
                _log.warning("video %s is past its time and stays: %s", job.id, error)
        self.jobs.forget(gone)


def _lost(call: asyncio.Future[None]) -> bool:
    """Whether a call ended because its replica was lost."""
    error = None if call.cancelled() else call.exception()
    if error is not None:
        _log.warning("a replica was lost: %s", type(error).__name__)
    return error is not None
