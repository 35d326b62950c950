"""Runs a function as a Ray task that checks its node first, or in a thread. The type checker sees its arguments."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial, wraps
from typing import Any

import ray

from magicid._faults import retry_outages
from magicid.utils._claims import holding
from magicid.utils._threads import ThreadPool
from ray_jobs.runtime.claims import ClaimEnded, StageClaim, stage_claim
from ray_jobs.runtime.node_check import NodeCheck
from ray_jobs.runtime.releases import original_error


def start_task[**P, T](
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


def run_task[**P, T](
    options: Mapping[str, Any], check: NodeCheck, function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs
) -> T:
    """Start a task as `start_task` does, and wait for it as `result_of` does. A driver's task gets its own claim.

    Raises:
        LeaseError: the caller no longer drives its run.
    """
    while True:
        with stage_claim() as claim:
            task = start_task(options, check, _under_claim(function, claim), *arguments, **keywords)
            result: T | ClaimEnded = result_of(task)
        # Otherwise a frozen attempt has woken up and taken the task back, or the next claim reports a lost lease.
        if not isinstance(result, ClaimEnded):
            return result


def _under_claim[**P, T](function: Callable[P, T], claim: StageClaim | None) -> Callable[P, T | ClaimEnded]:
    if claim is None:
        return function

    @wraps(function)
    def call(*arguments: P.args, **keywords: P.kwargs) -> T | ClaimEnded:
        try:
            with holding(retry_outages(lambda: claim.take("task"))):
                return function(*arguments, **keywords)
        except ClaimEnded as ended:  # Ray would take it for a crash.
            return ended

    return call


def in_thread[**P, T](function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs) -> Future[T]:
    """Call the function in a new thread of the driver. A shared pool would limit the number of waves to its size."""
    return ThreadPool(1).submit(function, *arguments, **keywords)
