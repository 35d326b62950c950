"""Read a photo that a manifest names, whether it is a file of its own or a file in a zip archive.

A photo in an archive has a location such as `photos/ada.zip/holiday/1.jpg`. The query of a signed URL stays at the end.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from magicid import storage
from magicid.errors import ManifestError, StorageError
from magicid.people.lists._archive_paths import archive_size, locate_in_archive, split_query
from magicid.people.lists.archives import Archive
from magicid.storage import errors as storage_errors

_open_archives: ContextVar[dict[str, Archive]] = ContextVar("open_archives")


@contextmanager
def reusing_archives() -> Iterator[None]:
    """Open each archive only once in this thread during the block, or during the decorated function."""
    token = _open_archives.set({})
    try:
        yield
    finally:
        _open_archives.reset(token)


def open_archive(location: str) -> Archive | None:
    """Open a zip archive. Return None if the location is missing or is a folder. Raises like `Archive`."""
    size = archive_size(location)
    return None if size is None else Archive(location, size)


def location_in(archive: str, path: str) -> str:
    """Return the location of the file with this path in an archive."""
    name, query = split_query(archive)
    return f"{name}/{path}{query}"


def exists(location: str) -> bool:
    """Return whether a file can be found. Raises StorageError if the storage is unavailable for now."""
    try:
        file_size(location)
    except StorageError as error:  # A bucket that may not be listed denies access to a missing file.
        if storage_errors.transient(error):
            raise
        return False
    return True


def file_size(location: str) -> int:
    """Return a photo's unpacked size in bytes. Raises StorageError."""
    if not (member := locate_in_archive(location)):
        return storage.file_size(location)
    with _opened(*member) as (archive, path):
        return archive.sizes[path]


def read_bytes(location: str) -> bytes:
    """Return a photo's content. Raises StorageError."""
    if not (member := locate_in_archive(location)):
        return storage.read_bytes(location)
    with _opened(*member) as (archive, path):
        return archive.read(path)


def file_version(location: str) -> str:
    """Return a string that changes when a photo, or the archive that holds it, changes. Raises StorageError."""
    member = locate_in_archive(location)
    return storage.file_version(member[0] if member else location)


@contextmanager
def _opened(location: str, size: int, path: str) -> Iterator[tuple[Archive, str]]:
    """Open the archive that holds a photo, and report its faults like those of any other unreadable file."""
    archives = _open_archives.get({})
    try:
        if location not in archives:
            archives[location] = Archive(location, size)
        archive = archives[location]
        archive.check_readable(path)
        yield archive, path
    except ManifestError as error:
        raise StorageError(error.problem, error.action) from error
