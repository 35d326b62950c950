"""Runs a function as a Ray task that checks its node first, or in a thread. The type checker sees its arguments."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, ParamSpec, TypeVar

import ray

from ray_jobs.runtime.node_check import NodeCheck
from ray_jobs.runtime.releases import original_error

P = ParamSpec("P")
T = TypeVar("T")


def start_task(
    options: Mapping[str, Any], check: NodeCheck, function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs
) -> Any:
    """Start `function` with these options of `ray.remote`, and return the `ObjectRef` of its result."""

    def call(checked: Callable[[], T]) -> T:  # A worker with another release can load a local function.
        return checked()

    call.__name__ = call.__qualname__ = function.__name__  # Ray's dashboard and the process's title show it.
    return ray.remote(**options)(call).remote(check.before(partial(function, *arguments, **keywords)))


def result_of(task: Any) -> Any:
    """Wait for a started task, and return its result or raise its original exception, which may be a NodeError."""
    try:
        return ray.get(task)
    except ray.exceptions.RayTaskError as error:
        raise original_error(error) from None


def run_task(
    options: Mapping[str, Any], check: NodeCheck, function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs
) -> T:
    """Start a task as `start_task` does, and wait for it as `result_of` does."""
    result: T = result_of(start_task(options, check, function, *arguments, **keywords))
    return result


def in_thread(function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs) -> Future[T]:
    """Call the function in a new thread of the driver. A shared pool would limit the number of waves to its size."""
    return ThreadPoolExecutor(1).submit(function, *arguments, **keywords)
