"""Removes the queued files of deleted and expired items. Several processes may do this at once."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from magicid import storage
from serve.logs import describe
from serve.records.deletion.removals import Removal
from serve.records.jobs import JobStore
from serve.settings import ServeSettings

PASS_S = 15.0  # No batch starts after this time, so that a large removal delays neither its response nor the others.
_BATCH = 64
_THREADS = 8
_log = logging.getLogger("magicid.serve")


class Failures:
    """Lets the independent steps of a deletion continue after one of them has failed."""

    def __init__(self) -> None:
        self.first: Exception | None = None

    @contextmanager
    def logged(self) -> Iterator[None]:
        """Log any error of the block, and continue after it."""
        try:
            yield
        except Exception as error:
            details = describe(error)  # A library's own message may quote personal data.
            _log.error("a deletion stays pending: %s", details["problem"] or details["type"], extra={"error": details})
            self.first = self.first or error

    def raise_first(self) -> None:
        """Raise the first error, if a step has failed."""
        if self.first:
            raise self.first


def remove_files(settings: ServeSettings, jobs: JobStore, failures: Failures, cause: str = "") -> bool:
    """Try each queued removal once, for about `PASS_S` seconds at most, and return whether none is left.

    Args:
        cause: If given, only the removals with this cause count.
    """

    def remove(removal: Removal) -> bool:
        removed = 0
        for uri in removal.uris:
            with failures.logged():
                location = storage.join(settings.adapters if removal.in_run else settings.clips_location, uri)
                storage.remove(location)
                storage.remove_partials(location)
                removed += 1
        return removed == len(removal.uris)

    deadline = time.monotonic() + PASS_S
    with ThreadPoolExecutor(_THREADS) as pool:
        for batch in jobs.removals.batches(cause, _BATCH):
            jobs.removals.finish([removal for removal, is_gone in zip(batch, pool.map(remove, batch)) if is_gone])
            if time.monotonic() >= deadline:
                break
    return not jobs.removals.has(cause)
