"""Keeps a command that frees space from running beside a job, even if the storage is too full to store a lease."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from magicid import storage
from magicid.errors import LeaseError, StorageError
from magicid.runs import lease
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from magicid.storage._error_codes import FREE_SPACE
from magicid.storage.errors import next_action


class CleanupLease:
    """The run's lease, which is taken as soon as the storage has room for it.

    Until then, `check` makes sure that no job has taken the lease or written a heartbeat. A job does both before any
    other work, and gives up if it cannot. The arguments and errors are those of `Lease.take`.
    """

    def __init__(self, run: Run, lease_s: float, waiting: Callable[[str], None]) -> None:
        self._run = run
        self._lease_s = lease_s
        self._waiting = waiting
        self._held: Lease | None = None
        self._last_seen = lease.newest(run)
        with _tolerating_full_storage():  # `take` has then already seen that no job is running.
            self._held = Lease.take(run, lease_s, waiting)

    def check(self) -> None:
        """Raise LeaseError if a job may be running. Call this before each removal."""
        if self._held is None:
            self._reject_other_driver()
            with _tolerating_full_storage():
                storage.check_writable(self._run.location)  # `take` may watch a heartbeat for long before it writes.
                self._held = Lease.take(self._run, self._lease_s, self._waiting)
        if self._held:
            self._held.check()

    def release(self) -> None:
        """Release the lease if it was taken."""
        if self._held:
            self._held.release()

    def _reject_other_driver(self) -> None:
        newest = lease.newest(self._run)
        this_process = (socket.gethostname(), os.getpid())
        # The storage may have had room for this process's lease, but not for its first heartbeat.
        is_own = newest is not None and not newest["beat"] and (newest["host"], newest["pid"]) == this_process
        if newest != self._last_seen and not is_own:
            problem = f"a job has started in {storage.public_name(self._run.location)}"
            raise LeaseError(problem, "repeat the command after it has ended")


@contextmanager
def _tolerating_full_storage() -> Iterator[None]:
    try:
        yield
    except StorageError as error:
        if next_action(error, "") != FREE_SPACE:
            raise
