"""Runs a function in several processes that start simultaneously, like concurrent replicas."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable

# The fork server imports these modules once, because each process would need seconds for them.
IMPORTS = ["tests.serve.test_database", "tests.serve.test_jobs", "tests.serve.test_tenants"]
IMPORTS += ["psycopg", "sqlalchemy.dialects.postgresql", "sqlalchemy.dialects.sqlite"]


def in_processes(count: int, function: Callable[..., None], *arguments: object) -> None:
    """Call `function(barrier, index, *arguments)` in each of `count` processes, and check that all succeed."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(IMPORTS)
    start = context.Barrier(count)
    processes = [context.Process(target=function, args=(start, index, *arguments)) for index in range(count)]
    for process in processes:
        process.start()
    for process in processes:
        process.join(120)
    assert [process.exitcode for process in processes] == [0] * count
