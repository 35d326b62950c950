"""Splits the location of a photo inside a ZIP archive into the archive and the photo's path."""

from __future__ import annotations

import os
import re

from magicid import storage
from magicid.errors import StorageError
from magicid.storage import errors as storage_errors

_AFTER_ZIP = re.compile(r"(?<=\.zip)/", re.IGNORECASE)


def split_query(location: str) -> tuple[str, str]:
    """Split a web address into the part that names the file and its query, such as `?signature=...`."""
    name, mark, query = location.partition("?")
    return (name, mark + query) if location.lower().startswith(("http://", "https://")) else (location, "")


def locate_in_archive(location: str) -> tuple[str, int, str] | None:
    """Return the archive that holds a photo, its size and the photo's path in it, or None for an ordinary file."""
    name, query = split_query(location)
    for match in _AFTER_ZIP.finditer(name):
        archive = name[: match.start()] + query
        if (size := archive_size(archive)) is not None:
            return archive, size, name[match.end() :]
    return None


def archive_size(location: str) -> int | None:
    """Return a file's size in bytes, or None if the location is missing or is a folder with a name like `ada.zip`."""
    path = location.removeprefix("file://")
    if "://" not in path:
        return storage.file_size(path) if os.path.isfile(path) else None
    try:
        return storage.file_size(location) or None  # An object store gives a folder the size 0.
    except StorageError as error:
        if storage.is_missing(error) and not storage_errors.transient(error):  # fsspec calls any HTTP failure missing.
            return None
        raise
