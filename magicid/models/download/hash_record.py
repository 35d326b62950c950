"""The file beside a model in an object store that records the SHA-256 of each of its files.

A hash is recorded for one version (size and ETag) of a file, so it does not apply to a file that was replaced. It is
also recorded for the size and modification time that `aws s3 sync` or `download` gives a node's copy of that version,
so the node need not hash its copy.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from magicid import storage

HASHES = ".magicid-hashes.json"  # Hidden files are not part of a model.


def key_of(location: str, name: str) -> str:
    """Return the key of the current version of a model's file in the record. Raises StorageError."""
    return f"{name} {storage.file_version(storage.join(location, name))}"


def local_key_of(folder: Path, name: str) -> str:
    """Return the key of a node's copy of a model's file. Raises OSError."""
    status = (folder / name).stat()
    return f"{name} {status.st_size} {status.st_mtime_ns}"


def read(file: str | Path) -> dict[str, str]:
    """Return the hashes in a record by key, or {} if the file does not exist. Raises StorageError."""
    return dict(storage.read_json(file)) if storage.exists(file) else {}


def add(location: str, name: str, sha256: str) -> None:
    """Record the hash of a file in a remote model's folder. Raises StorageError."""
    file = storage.join(location, HASHES)
    keys = [key_of(location, name)]
    fs, path = storage.open_fs(storage.join(location, name))
    with suppress(Exception):  # Some stores have no modification times. Without this key, a node hashes the file once.
        keys.append(f"{name} {fs.size(path)} {int(fs.modified(path).timestamp()) * 10**9}")
    storage.write_json(file, read(file) | dict.fromkeys(keys, sha256))


def download(location: str, name: str, folder: Path) -> None:
    """Download a model's file into a folder, with its recorded hash if it has one. Raises StorageError."""
    key = key_of(location, name)
    storage.download(storage.join(location, name), folder / name)
    sha256 = read(storage.join(location, HASHES)).get(key)
    if sha256 and key_of(location, name) == key:  # The file may have been replaced meanwhile.
        storage.write_json(folder / HASHES, read(folder / HASHES) | {local_key_of(folder, name): sha256})
