"""Lets the holder of a lock stop all of its own writes once the lock has expired."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_check: ContextVar[Callable[[], None] | None] = ContextVar("write_check", default=None)


@contextmanager
def guarding_writes(check: Callable[[], None] | None) -> Iterator[None]:
    """Call `check` just before each attempt of this thread to replace a file during the block.

    Args:
        check: Raises StorageError to prevent the write. None suspends the check of an enclosing block.
    """
    token = _check.set(check)
    try:
        yield
    finally:
        _check.reset(token)


def check_write() -> None:
    """Call this thread's check, if it has one."""
    if check := _check.get():
        with guarding_writes(None):  # The check may write a heartbeat.
            check()
