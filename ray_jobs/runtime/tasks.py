"""Runs a function as a Ray task, in a way that lets the type checker compare the call with its signature."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, ParamSpec, TypeVar

import ray

P = ParamSpec("P")
T = TypeVar("T")


def run_task(options: Mapping[str, Any], function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs) -> T:
    """Run `function` with these options of `ray.remote`, and return its result or raise its original exception."""
    task: Any = ray.remote(**options)(function)  # Ray's own types know no keyword arguments.
    try:
        result: T = ray.get(task.remote(*arguments, **keywords))
    except ray.exceptions.RayTaskError as error:
        raise (error.cause or error) from None
    return result
