"""Reads the photo that a job animates or the video that it continues. No copy of either is stored."""

from __future__ import annotations

from magicid import storage
from magicid.errors import MagicIDError, StorageError
from serve.schema import Source


class SourceUnavailable(MagicIDError):
    """A job's photo or video was deleted or replaced after the request was accepted."""


def read_source(location: str, source: Source) -> bytes:
    """Return the file of a source in the run or the video storage at `location`.

    Raises:
        SourceUnavailable: The file is gone or has changed.
        StorageError: The storage did not respond.
    """
    try:
        data = storage.read_bytes(storage.join(location, source.uri))
    except StorageError as error:
        if not storage.is_missing(error):
            raise
        raise SourceUnavailable(f"the {source.kind} was deleted", "choose another one") from error
    if storage.sha256_bytes(data) != source.sha256:
        raise SourceUnavailable(f"the {source.kind} has changed", "repeat the request")
    return data
