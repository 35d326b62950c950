"""The steps and the error advice that the functions for whole files, streams and object versions share."""

from __future__ import annotations

import errno
import inspect
import mimetypes
import os
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import fsspec

from magicid.storage import errors as storage_errors
from magicid.storage._flushing import flush_parent, make_folder
from magicid.storage.connection import S3, call_with_retries, open_fs, protocols_of
from magicid.storage.guard import check_write
from magicid.utils import _claims

PROBE = ".magicid-write-probe"
# Object stores have no folders. Creating one would need the permission to create buckets.
OBJECT_STORES = frozenset({"s3", "s3a", "gs", "gcs", "abfs", "abfss", "az", "oci", "oss", "r2"})
READ_ACTION = "check that the path exists and is readable"
WRITE_ACTION = "check free space and write permission, or choose another --out"
REMOVE_ACTION = "check the permission to delete there and any retention rule, or remove it by hand"
_CONTENT_TYPE = {"s3": "ContentType", "s3a": "ContentType", "gs": "content_type", "gcs": "content_type"}


def call_write[T](location: str | Path, write: Callable[[], T]) -> T:
    """Call a function that writes one file as `call_with_retries` does, and confirm the claim before each attempt."""
    _, path = open_fs(location)
    is_retry = False

    def attempt() -> T:
        nonlocal is_retry
        if is_retry:
            _claims.confirm_write(path)
        is_retry = True
        return write()

    with _claims.writing(path):
        return call_with_retries("write", location, WRITE_ACTION, attempt)


def single_request(fs: fsspec.AbstractFileSystem) -> dict[str, int]:
    """Return the argument that keeps a recent s3fs from asking for a file's size before it reads the file."""
    if S3.isdisjoint(protocols_of(fs)) or "max_concurrency" not in inspect.signature(fs.cat_file).parameters:
        return {}
    return {"max_concurrency": 1}


def content_type(fs: fsspec.AbstractFileSystem, path: str) -> dict[str, str]:
    """Return the argument that gives a new object its type. Without one, a browser downloads pages and videos."""
    keyword = _CONTENT_TYPE.get(protocols_of(fs)[0])
    kind, compression = mimetypes.guess_type(path)
    return {keyword: kind} if keyword and kind and not compression else {}


@contextmanager
def naming_missing_bucket(fs: fsspec.AbstractFileSystem, path: str) -> Iterator[None]:
    """Turn FileNotFoundError from a write to an object store into an error that names the missing bucket.

    GCS's own error does not say that the bucket is the cause.
    """
    try:
        yield
    except FileNotFoundError as error:
        if OBJECT_STORES.isdisjoint(protocols_of(fs)):
            raise
        raise storage_errors.NoSuchBucket(f"there is no bucket {path.split('/')[0]}") from error


@contextmanager
def temporary_file(path: str, blocks: Iterable[bytes], staging: str = "") -> Iterator[str]:
    """Write the blocks to a temporary file in `staging` or else beside `path`, yield its name, and then remove it.

    The caller links or renames that file to `path`. Once the block has ended, `path` survives a power loss.
    """
    folder = staging or os.path.dirname(path)
    for each in {folder, os.path.dirname(path)}:
        make_folder(each)
    temporary = os.path.join(folder, f".{os.path.basename(path)}.{uuid.uuid4().hex[:8]}.partial")
    try:
        with open(temporary, "wb") as file:
            file.writelines(blocks)
            file.flush()
            os.fsync(file.fileno())
        yield temporary
    finally:
        if os.path.exists(temporary):
            os.unlink(temporary)
    flush_parent(path)


def write_local(path: str, blocks: Iterable[bytes], staging: str = "") -> None:
    try:
        with temporary_file(path, blocks, staging) as temporary:
            check_write()
            _claims.confirm_write(path)  # Writing the temporary file may have taken long.
            _claims.create_or_replace(path, lambda: _link(temporary, path), lambda: os.replace(temporary, path))
    except OSError as error:
        if error.errno != errno.EXDEV or not staging:
            raise
        write_local(path, blocks)


def _link(temporary: str, path: str) -> bool:
    try:
        os.link(temporary, path)
    except OSError:  # The file exists, or the disk has no hard links. Renaming reports any other cause.
        return False
    return True
