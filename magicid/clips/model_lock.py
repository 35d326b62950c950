"""A lock around a model, which a thread can release as soon as only CPU work remains."""

from __future__ import annotations

import threading
import time


class _Usage(threading.local):
    acquired_at: float | None = None
    seconds = 0.0


class ModelLock:
    """Lets one thread at a time use a model. Unlike with `threading.Lock`, repeating a call has no effect."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._usage = _Usage()

    @property
    def held_seconds(self) -> float:
        """The total time for which the calling thread held the lock, up to its last release."""
        return self._usage.seconds

    @property
    def is_busy(self) -> bool:
        """Whether another thread holds the lock."""
        return self._lock.locked() and self._usage.acquired_at is None

    def acquire(self) -> None:
        """Wait for the lock, unless this thread already holds it."""
        if self._usage.acquired_at is None:
            self._lock.acquire()
            self._usage.acquired_at = time.perf_counter()

    def release(self) -> None:
        """Release the lock if this thread holds it."""
        if self._usage.acquired_at is not None:
            self._usage.seconds += time.perf_counter() - self._usage.acquired_at
            self._usage.acquired_at = None
            self._lock.release()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()
