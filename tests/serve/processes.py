"""Runs a function in several processes that start simultaneously, like concurrent replicas."""

from __future__ import annotations

from collections.abc import Callable

from tests import fork_server


def in_processes(count: int, function: Callable[..., None], *arguments: object) -> None:
    """Call `function(barrier, index, *arguments)` in each of `count` processes, and check that all succeed."""
    context = fork_server.context()
    start = context.Barrier(count)
    processes = [context.Process(target=function, args=(start, index, *arguments)) for index in range(count)]
    for process in processes:
        process.start()
    for process in processes:
        process.join(120)
    assert [process.exitcode for process in processes] == [0] * count
