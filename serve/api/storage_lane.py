"""Keeps the requests that wait for a slow storage from occupying all of an API process's threads.

A request that may use the storage must be admitted first. It counts against the limits only while it has a thread, so
waiting for moderation or for a body takes no place. Health checks and polls of videos need only the database. They
bypass the lane, and use the remaining threads.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from types import CoroutineType
from typing import Any

import anyio.to_thread
from anyio.lowlevel import RunVar

from serve.slow_work import Overloaded

PLACES = 48
TENANT_PLACES = 16
THREADS = 128  # An admitted request that returns from another queue needs a thread too.
STALLED_S = 2.0  # If no place has been free for this long, further requests are rejected at once.
_LONGEST_WAIT_S = 20.0
_STARTING_S = 0.05  # The time in which an admitted request takes its first thread.
_POLL_S = 0.005


class _Lane:
    """The admitted requests of one event loop."""

    def __init__(self) -> None:
        threads = anyio.to_thread.current_default_thread_limiter()
        threads.total_tokens = max(threads.total_tokens, THREADS)
        self._admitted: dict[asyncio.Task[Any], tuple[str, float]] = {}  # Each one's tenant and time of admission.
        self._turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._in_threads: set[asyncio.Task[Any]] = set()
        self._inspected_at = -math.inf

    async def admit(self, request: asyncio.Task[Any], tenant: str) -> None:
        deadline = time.monotonic() + _LONGEST_WAIT_S
        async with self._turns[tenant]:  # Only the first waiting request of each tenant polls.
            while blocking := self._blocking(tenant):
                if time.monotonic() > min(deadline, max(blocking) + STALLED_S):
                    raise Overloaded("too many requests are waiting for the storage: retry later")
                await asyncio.sleep(_POLL_S)
        if request not in self._admitted:
            request.add_done_callback(self._admitted.pop)
        self._admitted[request] = (tenant, time.monotonic())

    def _blocking(self, tenant: str) -> list[float]:
        """Return the times of admission of the requests that leave this tenant no place, or [] if it has one."""
        if len(self._admitted) < TENANT_PLACES:
            return []
        in_threads = self._requests_in_threads()
        starting = time.monotonic() - _STARTING_S
        busy = [entry for request, entry in self._admitted.items() if request in in_threads or entry[1] > starting]
        own = [admitted_at for name, admitted_at in busy if name == tenant]
        if len(own) >= TENANT_PLACES:
            return own
        return [admitted_at for _, admitted_at in busy] if len(busy) >= PLACES else []

    def _requests_in_threads(self) -> set[asyncio.Task[Any]]:
        """Return the admitted requests that have a thread. All tenants that poll at one time share one inspection."""
        if time.monotonic() >= self._inspected_at + _POLL_S:
            self._in_threads = {request for request in self._admitted if _awaits_thread(request)}
            self._inspected_at = time.monotonic()
        return self._in_threads


def _awaits_thread(request: asyncio.Task[Any]) -> bool:
    """Return whether a task is suspended in AnyIO's `run_sync`. AnyIO's limiter does not name its tokens' tasks.

    A call inside an asynchronous generator is not found, so routes must not use the storage from one.
    """
    awaited: object = request.get_coro()
    while isinstance(awaited, CoroutineType):
        if awaited.cr_code is anyio.to_thread.run_sync.__code__:
            return True
        awaited = awaited.cr_await
    return False


_LANE = RunVar[_Lane | None]("storage lane", None)


async def enter(tenant: str) -> None:
    """Wait for a place for the current request. Raises Overloaded if the requests ahead of it make no progress."""
    if (lane := _LANE.get()) is None:
        _LANE.set(lane := _Lane())
    if request := asyncio.current_task():
        await lane.admit(request, tenant)
