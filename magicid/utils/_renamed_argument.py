"""Lets a function accept the keyword that one of its parameters had in an earlier release."""

from __future__ import annotations

import functools
from collections.abc import Callable


def renamed_argument[**P, T](old: str, current: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Return a decorator that passes the keyword `old` on as `current`. A call with both raises TypeError."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            if old in kwargs and current not in kwargs:
                kwargs[current] = kwargs.pop(old)
            return function(*args, **kwargs)

        # The test of the released names reads this attribute.
        vars(call)["_renamed_arguments"] = {**getattr(function, "_renamed_arguments", {}), old: current}
        return call

    return decorate
