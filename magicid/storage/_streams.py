"""Copies and hashes stored files of any size, with less than 100 MB of memory per call."""

from __future__ import annotations

import errno
import hashlib
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from fsspec.implementations.local import LocalFileSystem

from magicid.errors import StorageError
from magicid.storage import errors as storage_errors
from magicid.storage import files
from magicid.storage._file_access import (
    READ_ACTION,
    call_write,
    content_type,
    naming_missing_bucket,
    single_request,
    write_local,
)
from magicid.storage.connection import call_with_retries, is_missing, open_fs, protocols_of, wrap_storage_errors
from magicid.storage.guard import check_write
from magicid.storage.locations import public_name
from magicid.utils import _claims

_BLOCK_BYTES = 16 << 20  # This is also the size of an upload's parts, of which S3 accepts 10,000.
BUCKET_PROTOCOLS = frozenset(
    {"s3", "s3a", "gs", "gcs"}
)  # These stores show an object only once its upload is complete.


class Digest(NamedTuple):
    """A file's size in bytes, and its hexadecimal SHA-256."""

    size: int
    sha256: str


class HashMismatchError(StorageError):
    """Raised when the source of a copy lacks the expected SHA-256. The target is then unchanged."""


class _MissingSourceError(StorageError):
    """Distinguishes a missing source from a missing bucket or folder of the target."""


def copy_file(source: str, target: str, expected_sha256: str | None = None) -> Digest | None:
    """Copy a file between any two locations. A reader of the target sees either its old or its new content.

    Args:
        expected_sha256: The hexadecimal SHA-256 that the source must have, or its first digits.

    Returns:
        The digest of the copied bytes, or None if the source does not exist. The target is then unchanged.

    Raises:
        HashMismatchError: The source's SHA-256 is not the expected one.
        StorageError: The source cannot be read, or the target cannot be written.
    """
    with suppress(_MissingSourceError):
        reader = _Reader(source, expected_sha256)
        if reader.is_small:
            data = b"".join(reader)
            files.write_bytes(target, data, sha256=reader.digest.sha256)
        else:
            call_write(target, lambda: _write_blocks(target, reader))
        return reader.digest
    return None


def hash_file(location: str) -> Digest | None:
    """Return the digest of a stored file, or None if it does not exist. Raises StorageError."""

    def read() -> Digest:
        for _ in reader:
            pass
        return reader.digest

    with suppress(_MissingSourceError):
        reader = _Reader(location)
        return read() if reader.is_small else call_with_retries("read", location, READ_ACTION, read)
    return None


class _Reader:
    """The blocks of one version of a file. Each iteration starts at the first byte, and sets `digest` at its end.

    An iteration raises HashMismatchError after its last block, so that a writer does not complete the copy.
    """

    digest: Digest

    def __init__(self, location: str, expected_sha256: str | None = None) -> None:
        self._location = location
        self._expected_sha256 = expected_sha256
        with _detecting_missing_source():
            self.is_small = files.file_size(location) < _BLOCK_BYTES

    def __iter__(self) -> Iterator[bytes]:
        size = 0
        sha256 = hashlib.sha256()
        with _detecting_missing_source():
            for block in [_read_small(self._location)] if self.is_small else _read_blocks(self._location):
                size += len(block)
                sha256.update(block)
                yield block
        self.digest = Digest(size, sha256.hexdigest())
        if not self.digest.sha256.startswith(self._expected_sha256 or ""):
            problem = f"{public_name(self._location)} is damaged: its SHA-256 differs from the recorded one"
            raise HashMismatchError(problem, "replace it with an intact copy")


@contextmanager
def _detecting_missing_source() -> Iterator[None]:
    try:
        yield
    except StorageError as error:
        if is_missing(error) or isinstance(error.__cause__, NotADirectoryError):
            raise _MissingSourceError(error.problem, error.action) from error
        raise


def _read_small(location: str) -> bytes:
    """Return a file's content with one request, because its size is already known."""
    fs, path = open_fs(location)
    options = single_request(fs)
    return call_with_retries("read", location, READ_ACTION, lambda: bytes(fs.cat_file(path, **options)))


def _read_blocks(location: str) -> Iterator[bytes]:
    """Yield a file's content. If the file is replaced meanwhile, raise a StorageError that counts as transient."""
    fs, path = open_fs(location)
    with wrap_storage_errors("read", location, READ_ACTION):
        if isinstance(fs, LocalFileSystem):
            with open(path, "rb") as file:  # An open file keeps its content when its name is given to another.
                yield from iter(lambda: file.read(_BLOCK_BYTES), b"")
            return
        version = files.file_version(location)
        size = files.file_size(location)
        try:
            for start in range(0, size, _BLOCK_BYTES):
                block = files.read_range(location, start, min(start + _BLOCK_BYTES, size))
                if len(block) == size:  # A web server without range requests sends the whole file.
                    yield block[start:]
                    break
                yield block
        except StorageError as error:
            if storage_errors.outage(error) or files.file_version(location) == version:  # It may have become shorter.
                raise
        if files.file_version(location) != version:
            raise OSError(errno.ESTALE, "the file was replaced while it was read")


def _write_blocks(location: str, blocks: Iterable[bytes]) -> None:
    """Write a file atomically. If the iteration raises an error, the location keeps its earlier content."""
    fs, path = open_fs(location)
    if isinstance(fs, LocalFileSystem):
        write_local(path, blocks)
    elif BUCKET_PROTOCOLS.isdisjoint(protocols_of(fs)):
        with tempfile.NamedTemporaryFile() as temporary:
            temporary.writelines(blocks)
            temporary.flush()
            check_write()
            files.upload(Path(temporary.name), location)
    else:
        upload = fs.open(path, "wb", block_size=_BLOCK_BYTES, **content_type(fs, path))
        try:
            with naming_missing_bucket(fs, path):
                for block in blocks:
                    upload.write(block)
                check_write()
                _claims.confirm_write(path)
                upload.close()
        except BaseException:
            upload.closed = True  # Otherwise the garbage collector would complete the upload with a part of the file.
            with suppress(Exception):  # A lifecycle rule removes the parts that remain.
                upload.discard()
            raise
