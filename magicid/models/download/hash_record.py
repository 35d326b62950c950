"""The file beside a model in an object store that records the SHA-256 of each of its files.

A hash is recorded for one version (size and ETag) of a file, so it does not apply to a file that was replaced.
"""

from __future__ import annotations

from pathlib import Path

from magicid import storage

HASHES = ".magicid-hashes.json"  # Hidden files are not part of a model.


def key_of(location: str, name: str) -> str:
    """Return the key of the current version of a model's file in the record. Raises StorageError."""
    return f"{name} {storage.file_version(storage.join(location, name))}"


def read(file: str | Path) -> dict[str, str]:
    """Return the hashes in a record by key, or {} if the file does not exist. Raises StorageError."""
    return dict(storage.read_json(file)) if storage.exists(file) else {}


def add(location: str, name: str, sha256: str) -> None:
    """Record the hash of a file that was just uploaded to a model's folder. Raises StorageError."""
    file = storage.join(location, HASHES)
    storage.write_json(file, read(file) | {key_of(location, name): sha256})
