"""A lock around a model, which a thread can pass on as soon as only CPU work remains."""

from __future__ import annotations

import threading


class Turn:
    """The right to use a model, held by one thread at a time. A `with` block takes it and passes it on at its end."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holder: int | None = None

    def take(self) -> None:
        """Wait for the turn, unless this thread already holds it."""
        if self._holder != threading.get_ident():
            self._lock.acquire()
            self._holder = threading.get_ident()

    def pass_on(self) -> None:
        """Release the turn if this thread holds it."""
        if self._holder == threading.get_ident():
            self._holder = None
            self._lock.release()

    def __enter__(self) -> None:
        self.take()

    def __exit__(self, *_: object) -> None:
        self.pass_on()
