"""Checks before every write and removal that the writer still holds its *claim*, the right to change a run.

A job's driver and workers hold a claim (`ray_jobs.runtime.claims`), and `magicid.storage` consults it, so no
writer needs code of its own. The claim belongs to the current thread, and `_threads.ThreadPool` passes it on to other
threads. Without a claim, nothing is checked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Protocol

from magicid.errors import StorageError


class Claim(Protocol):
    """The right to change some files. A `path` is the one within its file system, as `open_fs` returns it."""

    def covers(self, path: str) -> bool:
        """Return whether the other methods apply to this file or folder."""

    def confirm(self) -> None:
        """Raise an error if the claim has ended. Raises StorageError if an outage leaves that unknown."""

    def confirm_write(self, path: str) -> None:
        """Call `confirm`, and also raise an error if the person whom the file belongs to must not be stored."""

    def after_write(self, path: str) -> None:
        """If the file's person was deleted during the write, repeat the deletion and raise an error."""


_current: ContextVar[Claim | None] = ContextVar("claim", default=None)


@contextmanager
def holding(claim: Claim | None) -> Iterator[None]:
    """Do the block's writes and removals under this claim. None suspends the claim of an enclosing block."""
    token = _current.set(claim)
    try:
        yield
    finally:
        _current.reset(token)


def current_claim() -> Claim | None:
    """Return the claim of the enclosing `holding` block, if there is one."""
    return _current.get()


def under_current_claim[T](function: Callable[[], T]) -> Callable[[], T]:
    """Return the function bound to the caller's claim, so that another thread can call it."""
    return holding(current_claim())(function)


def _claim_on(path: str) -> Claim | None:
    claim = current_claim()
    return claim if claim and claim.covers(path) else None


def confirm_write(path: str) -> None:
    """Raise the current claim's error unless it still allows writing this file."""
    if claim := _claim_on(path):
        claim.confirm_write(path)


def confirm_removal(path: str) -> None:
    """Raise the current claim's error unless it still allows removing this file or folder."""
    if claim := _claim_on(path):
        claim.confirm()


@contextmanager
def writing(path: str) -> Iterator[None]:
    """Confirm the current claim before the block writes a file, and let the claim undo that write afterwards."""
    claim = _claim_on(path)
    if claim is None:
        yield
        return
    claim.confirm_write(path)
    try:
        yield
    except BaseException:
        with suppress(StorageError):  # The file may exist even so, for example if only the response was lost.
            claim.after_write(path)
        raise
    claim.after_write(path)


def create_or_replace(path: str, create: Callable[[], bool], replace: Callable[[], object]) -> None:
    """Complete a write. Under a claim, an existing file is replaced only after a further confirmation.

    A writer can freeze after its confirmation, while a successor stores the same file. Its late `create` then fails,
    and the second confirmation stops it.

    Args:
        create: Stores the file unless it exists, and returns whether it did.
    """
    if _claim_on(path) and create():
        return
    confirm_write(path)
    replace()
