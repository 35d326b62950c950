"""Walks the chain of errors that led to an error."""

from __future__ import annotations

from collections.abc import Iterator


def causes(error: BaseException | None, *, with_context: bool = False) -> Iterator[BaseException]:
    """Yield an error and then its causes. Each is yielded once, because raising an earlier error again makes a cycle.

    Args:
        with_context: Whether an error without a declared cause leads to the error that was being handled.
    """
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or (error.__context__ if with_context else None)
