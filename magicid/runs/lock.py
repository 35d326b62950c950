"""A lock that lets one process at a time rewrite the files that hold the rows of several people.

Two processes that each read such a file, remove a row and write the rest would restore each other's rows. The lock is a
lease in the folder `lock/`, so it works across machines on any storage, and it expires if its holder dies.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from magicid import storage
from magicid.errors import LeaseError, StorageError
from magicid.runs import lease
from magicid.runs.directory import Run
from magicid.runs.lease import Lease

FOLDER = "lock"
LEASE_S = 20.0  # Seconds without a heartbeat after which another process takes the lock.
WAIT_S = 120.0  # The longest wait for a lock whose holder is alive.
_POLL_S = 0.05

_threads = threading.RLock()  # The threads of one process take turns without polling the storage.
_held: dict[str, Lease] = {}  # The locks that the owner of `_threads` holds, by run.


@contextmanager
def hold_rewrite_lock(run: Run) -> Iterator[None]:
    """Hold the run's lock during the block. A thread that already holds it may enter again.

    A process can stall until its lock has expired, and must then not write its old copy of a file. The storage layer
    therefore checks the lock before each write of this thread in the block.

    Raises:
        StorageError: The run cannot be written, other processes held the lock for `WAIT_S` seconds, or it has expired.
    """
    with _threads:
        if run.location in _held:
            yield
            return
        held = _acquire(run)
        _held[run.location] = held
        try:
            with storage.guarding_writes(lambda: check_held(run)):
                yield
        finally:
            del _held[run.location]
            held.release()


def check_held(run: Run) -> None:
    """Raise StorageError if the lock expired during a stall. Call this only inside `hold_rewrite_lock`."""
    try:
        _held[run.location].check()
    except LeaseError as error:
        raise StorageError(f"the lock {storage.public_name(run.path(FOLDER))} has expired", "try again") from error


def _acquire(run: Run) -> Lease:
    started = time.monotonic()
    while (waited_s := time.monotonic() - started) < WAIT_S:
        try:
            # Clocks only decide when to try. `take` watches the heartbeat, and compares no clocks.
            if waited_s > LEASE_S or _looks_free(run):
                taken = Lease.take(run, LEASE_S, folder=FOLDER)
                # A slow process may have recreated a number that later holders have already removed.
                if lease.newest_fence(run, FOLDER) == taken.fence:
                    return taken
                taken.release()
        except LeaseError:  # Another process was faster.
            pass
        except StorageError as error:
            if not storage.is_missing(error):  # Otherwise a later holder has removed a file that was listed.
                raise
        time.sleep(_POLL_S)
    problem = f"other processes have kept {storage.public_name(run.path(FOLDER))} locked for {WAIT_S:g} s"
    raise StorageError(problem, "try again")


def _looks_free(run: Run) -> bool:
    newest = lease.newest(run, FOLDER)
    return newest is None or (bool(newest["beat"]) and not lease.alive(newest))  # A new holder has no heartbeat yet.
