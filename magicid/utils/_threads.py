"""Runs storage requests concurrently, because an object store needs tens of milliseconds for each."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor

from magicid.utils._claims import under_current_claim

AT_ONCE = 16


class ThreadPool(ThreadPoolExecutor):
    """A thread pool whose calls write under their caller's claim on the run (`_claims`)."""

    def submit[**P, R](self, function: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs) -> Future[R]:
        return super().submit(under_current_claim(lambda: function(*arguments, **keywords)))


def in_parallel[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Call an I/O-bound function on each item in a thread pool, and return the results in order."""
    listed = list(items)
    if len(listed) <= 1:
        return [function(item) for item in listed]
    with ThreadPool(AT_ONCE) as pool:
        return list(pool.map(function, listed))
