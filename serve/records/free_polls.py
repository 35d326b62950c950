"""Decides which reads of a video's status do not count against the tenant's rate limit.

A client polls each unfinished video at the interval that the endpoint suggests. With many videos, those polls alone
would exceed the limit. Each unfinished video therefore has one free poll per `_GAP_S`, which is shorter than every
suggested interval. One poll of the finished video is free too.

Suggesting a longer interval to a busy tenant would not be enough. The `openai` client keeps the first interval that it
gets for a video, and the tenant's other requests can use up the limit.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from serve.schema import Job

SHORTEST_PAUSE_MS = 1000  # No client is asked to poll a video more often.
_GAP_S = SHORTEST_PAUSE_MS / 1000 / 2  # The network can shorten the gap between two punctual polls.
_RESULT_S = 3600.0  # A finished video has one more free poll within this time.
_PRUNE_S = 60.0


class FreePolls:
    """Remembers the free polls of one API process, so that a poll writes nothing to the database. It is thread-safe."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._pruned_at = 0.0
        # The time before which no further poll is free, by (tenant, video id, completion time).
        self._used_until: dict[tuple[str, str, float | None], float] = {}

    def take(self, tenant: str, job: Job) -> bool:
        """Use the tenant's free poll of this video, and return whether it had one."""
        now = self._clock()
        key = (tenant, job.id, job.completed_at)
        until = now + _GAP_S if job.completed_at is None else job.completed_at + _RESULT_S
        with self._lock:
            if now > self._pruned_at + _PRUNE_S:
                self._used_until = {each: end for each, end in self._used_until.items() if end > now}
                self._pruned_at = now
            is_free = self._used_until.get(key, now) <= now < until
            if is_free:
                self._used_until[key] = until
        return is_free
