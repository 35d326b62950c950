"""Opens fsspec file systems, retries transient errors, and converts all remaining errors to StorageError."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import fsspec
import tenacity

from magicid.errors import IdentityError, LeaseError, StorageError
from magicid.storage import _missed_role
from magicid.storage import errors as storage_errors
from magicid.storage._silence import SilentStoreError
from magicid.storage.credentials import forget_client_if_credentials_changed
from magicid.storage.locations import public_name, public_text
from magicid.utils import extras

S3 = frozenset({"s3", "s3a"})
_EXTRAS = {"s3": "s3", "s3a": "s3", "gs": "gcs", "gcs": "gcs"}  # protocol -> the extra that installs it
_MAX_ATTEMPTS = 5
_MAX_RETRY_S = 60
_PAUSE_S = 0.5  # the first pause; each further one is twice as long
_log = logging.getLogger("magicid.storage")

T = TypeVar("T")


@contextmanager
def wrap_storage_errors(verb: str, location: str | Path, action: str) -> Iterator[None]:
    """Convert any exception in the block into a StorageError that reads "cannot <verb> <location>: <reason>".

    `action` is the advice for the user, unless more specific advice is known for the error.
    """
    try:
        yield
    except StorageError, IdentityError, LeaseError:  # With the last two, a claim denies a write.
        raise
    except Exception as error:
        if _missed_role.is_cause_of(error):
            fsspec.get_filesystem_class(_protocol_of(location)).clear_instance_cache()  # The next call looks again.
        shown = public_name(location)
        reason = public_text(str(error)) or type(error).__name__
        if reason == shown:  # fsspec gives only the URL, and leaves out "403 Forbidden"
            response = error.__cause__ or error
            message = getattr(response, "message", "") or type(response).__name__
            reason = f"{getattr(response, 'status', '')} {message}".strip()
        problem = f"cannot {verb} {shown}: {reason}"
        raise StorageError(problem, storage_errors.next_action(error, action)) from error


def call_with_retries(verb: str, location: str | Path, action: str, operation: Callable[[], T]) -> T:
    """Call `operation` and return its result, retrying transient errors with exponential backoff.

    A final failure raises a StorageError that reads "cannot <verb> <location>", with `action` as its default advice.
    """
    first_error: list[Exception] = []

    def attempt() -> T:
        if first_error:  # tenacity gets the first call's error here, and decides whether to retry it.
            raise first_error.pop()
        return operation()

    with wrap_storage_errors(verb, location, action):
        try:
            return operation()  # most calls succeed, and tenacity is slower than a local file operation
        except Exception as error:
            # A node can miss its cloud role's credentials at first. After a new lookup, the call is repeated at once.
            has_reconnected = _missed_role.is_cause_of(error) and _missed_role.look_up_again(open_fs(location)[0])
            if not has_reconnected:
                first_error.append(error)
        return _retrying(verb, location)(attempt)


def _retrying(verb: str, location: str | Path) -> tenacity.Retrying:
    def log_attempt(state: tenacity.RetryCallState) -> None:
        error = state.outcome.exception() if state.outcome else None
        _log.info("%s %s, attempt %d: %s", verb, public_name(location), state.attempt_number, public_text(str(error)))

    return tenacity.Retrying(
        retry=tenacity.retry_if_exception(storage_errors.transient)
        & tenacity.retry_if_not_exception_type(SilentStoreError),  # That request has already used up its time limit.
        stop=tenacity.stop_after_attempt(_MAX_ATTEMPTS) | tenacity.stop_after_delay(_MAX_RETRY_S),
        wait=tenacity.wait_exponential(multiplier=_PAUSE_S, max=8) + tenacity.wait_random(0, _PAUSE_S),
        before_sleep=log_attempt,
        reraise=True,
    )


def open_fs(location: str | Path) -> tuple[fsspec.AbstractFileSystem, str]:
    """Return the fsspec file system of a location and the path within it.

    Raises:
        StorageError: the protocol is unknown, its package is not installed, or it cannot be set up.
    """
    protocol = _protocol_of(location)
    try:
        with wrap_storage_errors("open", location, "check the location and the credentials of its storage"):
            if protocol in S3:
                forget_client_if_credentials_changed()
            # A cached listing would hide other processes' writes.
            return fsspec.core.url_to_fs(str(location), use_listings_cache=False, **_time_limits(protocol))
    except StorageError as error:
        if isinstance(error.__cause__, ImportError):
            extra = _EXTRAS.get(protocol)
            action = extras.install(extra) if extra else "install the package it names"
            raise StorageError(error.problem, action) from error.__cause__
        if isinstance(error.__cause__, ValueError):
            raise StorageError(error.problem, "use a path, or a URL fsspec knows such as s3:// or gs://") from error
        raise


def _protocol_of(location: str | Path) -> str:
    protocols, separator, _ = str(location).partition("://")
    return protocols.split("::")[-1] if separator else "file"


def _time_limits(protocol: str) -> dict[str, Any]:
    """Return the arguments of `url_to_fs` that limit the wait for a silent S3 or GCS store."""
    if protocol not in _EXTRAS:
        return {}
    configured = fsspec.config.apply_config(fsspec.get_filesystem_class(protocol), {})
    if protocol in S3:
        from magicid.storage._s3 import client_options
    else:
        from magicid.storage._gcs import client_options
    return {protocol: client_options(configured)}


def protocols_of(fs: fsspec.AbstractFileSystem) -> tuple[str, ...]:
    """Return the URL schemes of a file system, such as `("s3", "s3a")`."""
    return (fs.protocol,) if isinstance(fs.protocol, str) else tuple(fs.protocol)


def is_missing(error: StorageError) -> bool:
    """Return whether an error means "not found". After any other error it is unknown whether the file exists."""
    return isinstance(error.__cause__, FileNotFoundError)
