"""Notices that streamed weights are read from swap at every use, which slows a process down without any error."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from magicid.utils.slowdowns import warn_of_slowdown

PAGING_WARNING = (
    "streamed weights are read from swap in every pass, because host memory is short. Results stay the same, but each "
    "pass is slower; close other programs, or give this process more host memory"
)
_LEAST_FAULTS = 32  # Fewer may come from a library's code. A matrix of 50 MB has over 12,000 pages.
_USES_IN_A_ROW = 3  # An idle process may be swapped out once, which does no lasting harm.


class PagingMonitor:
    """Watches the uses of one matrix, and warns once per process if several in a row had to wait for the disk."""

    def __init__(self) -> None:
        self._slow_uses = 0

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Count the block as one use."""
        before = _major_page_faults()
        yield
        is_slow = _major_page_faults() - before >= _LEAST_FAULTS
        self._slow_uses = self._slow_uses + 1 if is_slow else 0
        if self._slow_uses == _USES_IN_A_ROW:
            _warn_once()


def _major_page_faults() -> int:
    scope = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # Only Linux counts them for each thread.
    return resource.getrusage(scope).ru_majflt


@cache
def _warn_once() -> None:
    warn_of_slowdown(PAGING_WARNING)
