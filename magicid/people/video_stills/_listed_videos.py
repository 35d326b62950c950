"""Recognise and read the videos that a manifest row names among its photos. This module imports no decoder."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

from magicid import storage
from magicid.people.images.photo_formats import VIDEO_ENDINGS, has_ending
from magicid.people.lists import photo_files
from magicid.people.lists._archive_paths import locate_in_archive
from magicid.storage.connection import call_with_retries


def is_video(location: str) -> bool:
    """Return whether a location is named like a video."""
    return has_ending(photo_files.split_query(location)[0], VIDEO_ENDINGS)


def file_sha256(location: str) -> str:
    """Return the SHA-256 of a photo or video. A video outside an archive is streamed. Raises StorageError."""
    if is_video(location) and not locate_in_archive(location):
        return storage.sha256_stream(location)
    return storage.sha256_bytes(photo_files.read_bytes(location))


@contextmanager
def local_copy(location: str) -> Iterator[IO[bytes]]:
    """Yield a video's copy in a file without a name, which no crash can leave behind. Raises StorageError."""
    with tempfile.TemporaryFile() as file:

        def download() -> None:
            file.seek(0)
            fs, path = storage.open_fs(location)
            with fs.open(path, "rb") as stream:
                shutil.copyfileobj(stream, file)

        if locate_in_archive(location):
            file.write(photo_files.read_bytes(location))
        else:
            call_with_retries("read", location, "check the location, and the room in the temporary folder", download)
        file.seek(0)
        yield file
