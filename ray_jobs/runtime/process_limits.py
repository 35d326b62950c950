"""Limits a worker's time, memory and threads, so that runaway work affects only its own process.

A process that exceeds its time limit exits. Callers treat this like any other crash: they count the attempt and retry
the task in another process while attempts remain. The watchdog is `faulthandler`, because a Python thread could not
interrupt a native call. It runs in C without the GIL, and writes all threads' tracebacks to the worker's log.

A model may be downloaded at its first use, within any limit. All limits start again whenever a download advances.
"""

from __future__ import annotations

import faulthandler
import os
import resource
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from magicid.errors import RecipeError
from magicid.models.download import _progress as downloads

GIB = 2**30
COMPILATION_S = 900.0  # One graph usually takes under a minute. A compiler that hangs must still end its process.
_limits: dict[object, tuple[float, float]] = {}  # (start, seconds) by owner. They share the process's only watchdog.
_limits_lock = threading.RLock()
_open_blocks: ContextVar[tuple[object, ...]] = ContextVar("open_blocks", default=())  # the owners of a thread's limits


@contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    """Exit this process if the block takes longer than `seconds`; 0 means no limit. Each thread may have its own."""
    owner = object()
    _set_limit(owner, seconds)
    token = _open_blocks.set((*_open_blocks.get(), owner))
    try:
        yield
    finally:
        _open_blocks.reset(token)
        _set_limit(owner, 0)


def lift_time_limits() -> None:
    """Cancel the limits of the `time_limit` blocks that enclose the caller. Other threads keep their limits."""
    for owner in _open_blocks.get():
        _set_limit(owner, 0)


def start_time_limit(seconds: float) -> None:
    """Exit this process after `seconds`, unless this function is called again first; 0 cancels the limit."""
    _set_limit("process", seconds)


def allow_for_compilation() -> None:
    """Extend every running limit by `COMPILATION_S`, so that compiling counts against none of them."""
    with _limits_lock:
        for owner, (start, seconds) in _limits.items():
            _limits[owner] = start, seconds + COMPILATION_S
        _watch_first_deadline(time.monotonic())


def _set_limit(owner: object, seconds: float) -> None:
    with _limits_lock:
        now = time.monotonic()
        if seconds:
            _limits[owner] = now, seconds
        elif _limits.pop(owner, None):
            faulthandler.cancel_dump_traceback_later()
        _watch_first_deadline(now)


def _watch_first_deadline(now: float) -> None:
    with _limits_lock:
        if deadlines := [max(start, downloads.last_advance()) + seconds for start, seconds in _limits.values()]:
            remaining_s = max(round(min(deadlines) - now, 3), 0.001)
            faulthandler.dump_traceback_later(remaining_s, exit=True, file=sys.__stderr__ or 2)


downloads.on_advance(lambda: _watch_first_deadline(time.monotonic()))


def check_memory_limit_supported(gib: float) -> None:
    """Raise RecipeError if a memory limit is set, but this system cannot enforce it."""
    if gib and sys.platform != "linux":
        raise RecipeError("only Linux can enforce fleet.memory_limit_gib", "set it to 0, or run the job on Linux")


def limit_memory(gib: float) -> None:
    """Limit this process to `gib` GiB more than it has allocated so far; 0 means no limit.

    An allocation beyond the limit raises MemoryError, which becomes the task's error. Only private memory counts
    (RLIMIT_DATA), which excludes Ray's shared object store and the address space that CUDA reserves.

    Raises:
        RecipeError: this system cannot enforce the limit.
    """
    check_memory_limit_supported(gib)
    if gib:
        _, hard = resource.getrlimit(resource.RLIMIT_DATA)
        resource.setrlimit(resource.RLIMIT_DATA, (_private_bytes() + int(gib * GIB), hard))


def thread_count(threads: int) -> int:
    """Return `threads`, or for 0 the number that Ray sets for a worker in OMP_NUM_THREADS; 0 if there is none."""
    from_ray = os.environ.get("OMP_NUM_THREADS", "")
    return threads or (int(from_ray) if from_ray.isdecimal() else 0)


def limit_threads(threads: int) -> None:
    """Set the number of torch threads of this process; 0 keeps torch's default."""
    if threads:
        import torch  # takes seconds, which a process without a torch model is spared

        torch.set_num_threads(threads)


def _private_bytes() -> int:
    with open("/proc/self/status") as status:
        return next((int(line.split()[1]) * 1024 for line in status if line.startswith("VmData:")), 0)
