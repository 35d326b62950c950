"""Runs storage requests concurrently, because an object store needs tens of milliseconds for each."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

AT_ONCE = 16

T = TypeVar("T")
R = TypeVar("R")


def in_parallel(function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Call an I/O-bound function on each item in a thread pool, and return the results in order."""
    listed = list(items)
    if len(listed) <= 1:
        return [function(item) for item in listed]
    with ThreadPoolExecutor(AT_ONCE) as pool:
        return list(pool.map(function, listed))
