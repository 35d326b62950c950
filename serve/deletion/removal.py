"""Removes the queued files of deleted and expired items. Several processes may do this at once.

The transaction that deletes the row of a video or an upload also queues a `Removal` in the database, which lists the
item's files. A removal stays in that queue until all of its files are gone, so a later pass retries a failed one.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

from magicid import storage
from magicid.runs import _links
from magicid.runs._deletion_notes import watch_migration
from magicid.runs.directory import Run
from serve.logs import describe
from serve.records.deletion.removals import Removal
from serve.records.jobs import JobStore
from serve.settings import ServeSettings

# A pass starts no batch after this many seconds, so that a large deletion delays neither its response nor other work.
PASS_S = 15.0
_BATCH = 64
_THREADS = 8
_log = logging.getLogger("magicid.serve")


class Failures:
    """Lets the independent steps of a deletion continue after one of them has failed."""

    def __init__(self) -> None:
        self.first_error: Exception | None = None

    @contextmanager
    def log_and_continue(self) -> Iterator[None]:
        """Log any error of the block, and continue after it."""
        try:
            yield
        except Exception as error:
            details = describe(error)  # A library's own message may quote personal data.
            _log.error("a deletion stays pending: %s", details["problem"] or details["type"], extra={"error": details})
            self.first_error = self.first_error or error

    def raise_first(self) -> None:
        """Raise the first error, if a step has failed."""
        if self.first_error:
            raise self.first_error


def remove_queued_files(settings: ServeSettings, jobs: JobStore, failures: Failures, cause: str = "") -> bool:
    """Try each queued removal once, for about `PASS_S` seconds at most, and return whether none is left.

    Args:
        failures: Collects the errors of single files, which this function does not raise.
        cause: If given, only the removals that were queued for this reason are tried and counted. It is the key of a
            take-down, the hash of a person's id, or `EXPIRED`.
    """
    try_removal = partial(_try_removal, settings, failures)
    deadline = time.monotonic() + PASS_S
    with ThreadPoolExecutor(_THREADS) as pool:
        for batch in jobs.removals.claim_batches(cause, _BATCH):
            results = pool.map(try_removal, batch)
            finished = [removal for removal, is_gone in zip(batch, results) if is_gone]
            jobs.removals.finish(finished)
            if time.monotonic() >= deadline:
                break
    return not jobs.removals.has(cause)


def _try_removal(settings: ServeSettings, failures: Failures, removal: Removal) -> bool:
    """Remove one item's files and their partly written copies, and return whether all of them are gone."""
    removed_count = 0
    for uri in removal.uris:
        with failures.log_and_continue():
            folder = settings.adapters if removal.in_run else settings.clips_location
            _remove_file(storage.join(folder, uri))
            if not removal.in_run or remove_linked_copies(folder, uri):
                removed_count += 1
    return removed_count == len(removal.uris)


def remove_linked_copies(run: str, uri: str) -> bool:
    """Remove an upload from the linked runs. Return False if a migration may still copy it. Raises StorageError."""

    def remove(other: str) -> bool:
        may_have_copied = watch_migration(Run(other))
        _remove_file(storage.join(other, uri))
        return not may_have_copied()

    return all(_links.for_others(run, remove))


def _remove_file(location: str) -> None:
    storage.remove(location)
    storage.remove_partials(location)
