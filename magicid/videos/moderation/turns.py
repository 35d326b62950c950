"""Shares the moderators between tenants, and drops checks whose caller has stopped waiting."""

from __future__ import annotations

import math
import threading
import time
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from magicid.errors import ModerationUnavailable


@dataclass(frozen=True)
class Caller:
    """The tenant that waits for a check, and the `time.monotonic()` at which it gives up. Probes have no tenant."""

    tenant: str = ""
    deadline: float = math.inf

    def seconds_left(self, at_most: float) -> float:
        """Return how long the check may still wait. Raises ModerationUnavailable after the deadline."""
        if (seconds := self.deadline - time.monotonic()) <= 0:
            raise ModerationUnavailable("a check timed out", "raise api_replicas, or use a faster moderation policy")
        return min(seconds, at_most)


_caller: ContextVar[Caller] = ContextVar("moderation_caller")


def current_caller() -> Caller:
    """Return the caller that `on_behalf_of` has set, or one without a tenant and a deadline."""
    return _caller.get(Caller())


@contextmanager
def on_behalf_of(tenant: str, timeout_s: float = math.inf) -> Iterator[None]:
    """Run the checks in this block in the tenant's turns, and drop them after `timeout_s` seconds."""
    token = _caller.set(Caller(tenant, time.monotonic() + timeout_s))
    try:
        yield
    finally:
        _caller.reset(token)


class Turns:
    """A lock that serves tenants round-robin, and each tenant's threads in their order of arrival."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        # The first thread of the first tenant holds the lock.
        self._threads: OrderedDict[str, list[int]] = OrderedDict()

    @contextmanager
    def take(self) -> Iterator[None]:
        """Hold the lock for the current caller. Raises ModerationUnavailable if its deadline passes first."""
        tenant = current_caller().tenant
        try:
            with self._changed:
                self._threads.setdefault(tenant, []).append(threading.get_ident())
                self._wait()
            yield
        finally:
            with self._changed:
                if self._holds_lock():
                    self._threads.move_to_end(tenant)
                self._threads[tenant].remove(threading.get_ident())
                if not self._threads[tenant]:
                    del self._threads[tenant]
                self._changed.notify_all()

    def give_way(self) -> None:
        """Inside `take`, let each other waiting tenant have one turn. Raises ModerationUnavailable as `take` does."""
        with self._changed:
            self._threads.move_to_end(current_caller().tenant)
            self._changed.notify_all()
            self._wait()

    def _wait(self) -> None:
        while True:
            seconds = current_caller().seconds_left(threading.TIMEOUT_MAX)
            if self._holds_lock():
                return
            self._changed.wait(seconds)

    def _holds_lock(self) -> bool:
        return next(iter(self._threads.values()))[0] == threading.get_ident()
