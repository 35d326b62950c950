"""Walks the chain of errors that led to an error."""

from __future__ import annotations

from collections.abc import Iterator


def causes(error: BaseException | None, *, with_context: bool = False) -> Iterator[BaseException]:
    """Yield an error and then its causes. Stop at a repeat, because re-raising an error can make the chain a cycle.

    Args:
        with_context: Whether to follow `__context__` when an error has no `__cause__`.
    """
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or (error.__context__ if with_context else None)
