"""Stores the table of video requests from `magicid submit batch` in the run directory, where the job can read it.

The table is personal data, so it is removed when the job ends.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager

from magicid import storage
from magicid.errors import StorageError

_FOLDER = "sent_tables"
_log = logging.getLogger(__name__)


def location(run: str, job: str, file: str) -> str:
    """Return where `upload` stores a file. `job` is a name that all jobs of one batch share."""
    name = re.sub(r"[^\w.-]", "_", os.path.basename(file))  # A `#` or `?` would end the path of a URL.
    return storage.join(run, _FOLDER, job, name)


def upload(run: str, job: str, file: str) -> str:
    """Copy a local table to its `location`, and return that. Raises StorageError."""
    uploaded = location(run, job, file)
    storage.remove(storage.join(run, _FOLDER, job))  # A killed job leaves its table, which may have another name.
    storage.write_bytes(uploaded, storage.read_bytes(file))
    return uploaded


@contextmanager
def removing_afterwards(run: str, table: str) -> Iterator[None]:
    """Remove a table when the block ends, if `upload` stored it. The user's own tables stay."""
    try:
        yield
    finally:
        if re.fullmatch(rf"{re.escape(storage.join(run, _FOLDER))}/[\w-]+/[\w.-]+", table):
            try:
                storage.remove(table.rpartition("/")[0])
            except StorageError as error:
                _log.warning("The uploaded table was not removed: %s", error)
