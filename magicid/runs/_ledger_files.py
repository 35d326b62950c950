"""Finds and parses the files of a run's ledger, which `magicid.runs.ledger` describes."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from magicid import schema, storage
from magicid.errors import StorageError, TooFewUsablePhotos
from magicid.runs.directory import Run
from magicid.runs.lifecycle import FAILED, Record

_NAME = re.compile(r"(snapshot|events)-(\d+)-(\d+)\.(?:parquet|jsonl)$")
_OLD_PHOTO_NAME = re.compile(r"/([^\s/;:,]+)")  # the messages of earlier versions name a photo as <folder>/<file>
_READ_ATTEMPTS = 10


def list_files(run: Run) -> list[str]:
    """Return the ledger's files, oldest first. Raises StorageError."""
    return _in_order(storage.list_files(run.path("ledger")))


def order_of(location: str) -> tuple[int, int]:
    """Return the fence and the number of a file."""
    match = _NAME.search(location)
    return (int(match.group(2)), int(match.group(3))) if match else (-1, -1)


def select_current(files: Iterable[str]) -> list[str]:
    """Return the newest snapshot among these files, if there is one, followed by the later event files."""
    ordered = _in_order(files)
    snapshots = [place for place, location in enumerate(ordered) if is_snapshot(location)]
    return ordered[max(snapshots, default=0) :]


def is_snapshot(location: str) -> bool:
    """Return whether one of the ledger's files is a snapshot."""
    return location.endswith(".parquet")


def read_consistently[Listing, Result](list_once: Callable[[], Listing], read: Callable[[Listing], Result]) -> Result:
    """Read the files of a listing, and start again if the driver merges them meanwhile. Raises StorageError."""
    for attempt in range(_READ_ATTEMPTS):
        try:
            files = list_once()
            if files == list_once():  # listings are not atomic and may miss both a merged file and its sources
                return read(files)
        except StorageError:  # a listed file was merged and removed, so list again
            if attempt == _READ_ATTEMPTS - 1:
                raise
        time.sleep(0.2)
    return read(list_once())


def read_records(location: str) -> list[Record]:
    """Read all records of a snapshot or an event file. Raises StorageError."""
    if is_snapshot(location):
        return [to_record(row) for row in storage.iter_table(location)]
    return [to_record(json.loads(line)) for line in storage.read_bytes(location).splitlines()]


def to_record(row: dict[str, Any]) -> Record:
    """Convert a stored row. A row of an earlier version has no error code, which is then derived from its message."""
    record = schema.from_row(Record, row)
    problem = record.problem or ""
    if "error_code" not in row and (record.state, record.stage) == (FAILED, "check") and "usable photos" in problem:
        return replace(record, error_code=TooFewUsablePhotos.code, unusable_photos=_OLD_PHOTO_NAME.findall(problem))
    return record


def _in_order(files: Iterable[str]) -> list[str]:
    return sorted(filter(_NAME.search, files), key=order_of)
