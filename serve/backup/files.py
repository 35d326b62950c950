"""Copies files into a backup and back.

A restore adds the files that are missing and replaces those that are damaged. It keeps a file that has legitimately
changed since the backup, so that it undoes neither a training nor a rollback.
"""

from __future__ import annotations

import io
import json
import tomllib
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pyarrow.parquet as pq

from magicid import storage
from magicid.errors import StorageError
from magicid.storage._parquet import PARQUET_DAMAGE_ERRORS
from magicid.storage._single_files import read_if_present
from magicid.storage._streams import HashMismatchError, copy_file, hash_file
from serve.backup.folders import Backup

_AT_ONCE = 8  # Each copy needs up to 100 MB, and a command must stay below 1 GB.


def _parse_table(data: bytes) -> list[str]:
    """Return a Parquet file's column names. Arrow checks their encoding, and that of the values, only on request."""
    table = pq.read_table(io.BytesIO(data))
    table.validate(full=True)
    return table.column_names


# The kinds of file that change under the same name. Any other file is damaged if it differs from its backup.
_PARSERS: dict[str, Callable[[bytes], object]] = {
    "json": json.loads,
    "jsonl": lambda data: [json.loads(line) for line in data.splitlines()],
    "toml": lambda data: tomllib.loads(data.decode()),
    "parquet": _parse_table,
}


def for_each[T](function: Callable[[str], T], names: Iterable[str]) -> list[T]:
    """Call a function for several files at once, and return the results in order. An error cancels the rest."""
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        return list(pool.map(function, names))


def remove_all(locations: Iterable[str], report: Callable[[str], None]) -> int:
    """Try to remove every file, report each failure as a warning, and return the number of failures."""

    def remove(location: str) -> bool:
        try:
            storage.remove(location)
        except StorageError as error:
            report(f"warning {storage.public_name(location)} remains: {error.problem}")
            return False
        return True

    return for_each(remove, locations).count(False)


def is_valid(name: str, data: bytes | None) -> bool:
    """Return whether the data can be read as the kind of table or settings that the file's name indicates."""
    parse = _PARSERS.get(name.rpartition(".")[2])
    if parse is None or data is None:
        return False
    try:
        parse(data)
    except (*PARQUET_DAMAGE_ERRORS, ValueError):
        return False
    return True


def marks_complete_folder(name: str) -> bool:
    """Return whether a file of a run marks its folder as complete, so that it must be written last."""
    return name.endswith(("/manifest.json", "/identity.parquet"))


def put_back(backup: Backup, folder: str, names: Iterable[str], target: str) -> None:
    """Restore files of one of a backup's folders to `target`.

    Raises:
        StorageError: A file cannot be read or written, or its backup is damaged.
    """

    def restore(name: str) -> None:
        path = f"{folder}/{name}"
        location = storage.join(target, name)
        if name.rpartition(".")[2] in _PARSERS:
            is_intact = is_valid(name, read_if_present(location))
        else:
            current = hash_file(location)
            is_intact = current is not None and current.sha256 == backup.sha256_of(path)
        if not is_intact:
            fetch(backup, path, location)

    for_each(restore, names)


def fetch(backup: Backup, name: str, target: str) -> None:
    """Copy a file out of a backup. If it is missing or damaged there, leave `target` alone and raise StorageError."""
    with suppress(HashMismatchError):
        if copy_file(backup.locate(name), target, backup.sha256_of(name)):
            return
    raise backup.damage(name)
