"""Reads, writes and removes whole files. Every write is atomic, and a local change is flushed to the disk."""

from __future__ import annotations

import errno
import fnmatch
import glob
import hashlib
import os
import posixpath
import uuid
from contextlib import suppress
from pathlib import Path

import fsspec
from fsspec.implementations.local import LocalFileSystem

from magicid.errors import StorageError
from magicid.storage import errors as storage_errors
from magicid.storage._file_access import (
    OBJECT_STORES,
    PROBE,
    READ_ACTION,
    REMOVE_ACTION,
    call_write,
    content_type,
    naming_missing_bucket,
    single_request,
    temporary_file,
    write_local,
)
from magicid.storage.connection import call_with_retries, open_fs, protocols_of
from magicid.storage.guard import check_write
from magicid.storage.hashes import sha256_bytes
from magicid.storage.listing import is_present, list_folder
from magicid.storage.locations import join, public_name
from magicid.storage.removal import remove_and_confirm
from magicid.utils import _claims

# The fields, besides the size, by which file systems identify a version of a file.
_VERSION_FIELDS = ("ETag", "etag", "mtime", "blob_id", "modify", "modificationTime", "created")
_WRITER = "magicid-writer"  # the metadata key that identifies the `create_bytes` call that wrote an object
# Each store's keyword for a new object's metadata. Only these stores are known to support exclusive creation.
_METADATA = {"s3": "Metadata", "s3a": "Metadata", "gs": "metadata", "gcs": "metadata", "memory": ""}
_SMALL_FILES = (".json", ".parquet", ".mp4")  # Unlike weights, these seldom reach the 50 MB of a parallel download.


def exists(location: str | Path) -> bool:
    """Return whether a file or folder exists. Raises StorageError if the storage cannot be queried."""
    fs, path = open_fs(location)
    return call_with_retries("look for", location, READ_ACTION, lambda: is_present(fs, path))


def file_size(location: str | Path) -> int:
    """Return a file's size in bytes, or 0 if the storage does not report it. Raises StorageError if it is missing."""
    fs, path = open_fs(location)
    return call_with_retries("read", location, READ_ACTION, lambda: int(fs.size(path) or 0))


def file_version(location: str | Path) -> str:
    """Return a string that changes with a file's content: its size and its ETag or modification time.

    Raises:
        StorageError: the file is missing.
    """
    fs, path = open_fs(location)
    details = call_with_retries("read", location, READ_ACTION, lambda: fs.info(path))
    return f"{details['size']} {next((details[name] for name in _VERSION_FIELDS if details.get(name)), '')}"


def read_bytes(location: str | Path, first: int | None = None) -> bytes:
    """Return a file's content, or only its `first` bytes. Raises StorageError if it is missing or unreadable."""
    fs, path = open_fs(location)
    options = single_request(fs) if path.endswith(_SMALL_FILES) else {}
    return call_with_retries("read", location, READ_ACTION, lambda: bytes(fs.cat_file(path, end=first, **options)))


def read_range(location: str | Path, start: int, end: int) -> bytes:
    """Return a file's bytes from `start` up to `end`. Raises StorageError.

    If a web server ignores ranges, the result may be the whole file.
    """
    fs, path = open_fs(location)

    def read() -> bytes:
        try:
            return bytes(fs.cat_file(path, start=start, end=end))
        except ValueError as error:
            if "support range requests" not in str(error):  # fsspec has no exception class for this case.
                raise
            return bytes(fs.cat_file(path))

    return call_with_retries("read", location, READ_ACTION, read)


def sha256_stream(location: str | Path) -> str:
    """Return the SHA-256 of a file of any size on any storage, without storing a copy. Raises StorageError."""
    fs, path = open_fs(location)

    def digest() -> str:
        with fs.open(path, "rb") as stream:
            return hashlib.file_digest(stream, "sha256").hexdigest()

    return call_with_retries("read", location, READ_ACTION, digest)


def write_bytes(location: str | Path, data: bytes, *, staging: str = "", sha256: str = "") -> str:
    """Write a file atomically and return its SHA-256. Raises StorageError, for example on a full disk.

    Args:
        staging: The folder for the temporary file of a local write, which a killed process leaves behind. By default,
            or if it is on another disk, the file's own folder is used.
        sha256: The data's SHA-256, if the caller has computed it, so that the data is not hashed again.
    """
    fs, path = open_fs(location)

    def write() -> None:
        if isinstance(fs, LocalFileSystem):
            write_local(path, [data], staging and fs._strip_protocol(staging))
        else:
            _make_folder(fs, path)
            check_write()
            with naming_missing_bucket(fs, path):
                _claims.create_or_replace(
                    path,
                    lambda: _create_object(fs, path, data),
                    lambda: fs.pipe_file(path, data, **content_type(fs, path)),
                )

    call_write(location, write)
    return sha256 or sha256_bytes(data)


def create_bytes(location: str | Path, data: bytes) -> bool:
    """Create a file atomically unless it exists, and return whether this call created it.

    Of any number of concurrent callers on any machines, exactly one gets True. Local disks use a hard link, S3 uses
    `If-None-Match` and GCS uses `ifGenerationMatch`. The result is also True if the write succeeded but its response
    was lost.

    Raises:
        StorageError: the file cannot be written, or the storage does not support exclusive creation.
    """
    fs, path = open_fs(location)
    if isinstance(fs, LocalFileSystem):
        return call_write(location, lambda: _create_local(path, data))
    keyword = next((_METADATA[name] for name in protocols_of(fs) if name in _METADATA), None)
    if keyword is None:
        raise StorageError(
            f"cannot write {public_name(location)}: {protocols_of(fs)[0]} is not known to create files exclusively",
            "use a local or shared disk, S3 or GCS",
        )
    writer = uuid.uuid4().hex
    metadata = {keyword: {_WRITER: writer}} if keyword else {}

    def create() -> bool:
        _make_folder(fs, path)
        with naming_missing_bucket(fs, path):
            if _create_object(fs, path, data, **metadata):
                return True
        # An earlier attempt of this call may have created it, and lost the response.
        return bool(keyword) and _metadata(fs, path, keyword).get(_WRITER) == writer

    return call_write(location, create)


def upload(file: Path, location: str | Path) -> None:
    """Upload a local file of any size. Readers never see a partial file. Raises StorageError."""
    fs, path = open_fs(location)

    def put() -> None:
        _make_folder(fs, path)
        with naming_missing_bucket(fs, path):
            fs.put_file(str(file), path, **content_type(fs, path))

    call_write(location, put)


def download(location: str | Path, file: Path) -> None:
    """Download a file of any size. The local file appears only when it is complete. Raises StorageError."""
    fs, path = open_fs(location)
    partial = file.with_name(f".{file.name}.partial")
    file.parent.mkdir(parents=True, exist_ok=True)
    call_with_retries("read", location, READ_ACTION, lambda: fs.get_file(path, str(partial)))
    partial.replace(file)


def remove(location: str | Path) -> None:
    """Remove a file, or a folder with its contents, and confirm that the files are gone. A missing one is ignored.

    A file that another process writes during the call may remain.

    Raises:
        StorageError: the storage cannot be listed, refuses the removal, or still holds a file afterwards.
    """
    fs, path = open_fs(location)
    call_with_retries("remove", location, REMOVE_ACTION, lambda: remove_and_confirm(fs, path))


def remove_partials(location: str | Path) -> None:
    """Remove the temporary files that interrupted writes of a local file have left in its folder.

    The file itself is not removed. Raises StorageError if the temporary files cannot be listed or removed.
    """
    fs, path = open_fs(location)
    if not isinstance(fs, LocalFileSystem):
        return
    folder, name = os.path.split(path)
    for leftover in fnmatch.filter(list_folder(folder)[0], f".{glob.escape(name)}.*.partial"):
        remove(join(folder, leftover))


def check_writable(location: str | Path) -> None:
    """Write a small probe file, and remove it if that is allowed. Raises StorageError if it cannot be written."""
    probe = _write_probe(location)
    with suppress(StorageError):
        remove(probe)


def check_deletable(location: str | Path) -> None:
    """Write and remove a small probe file. Raises StorageError if the location denies either."""
    probe = _write_probe(location)
    try:
        remove(probe)
    except StorageError as error:
        problem = f"{public_name(location)} accepts files, but they cannot be deleted: {error.problem}"
        raise StorageError(problem, error.action) from error


def _write_probe(location: str | Path) -> str:
    probe = join(location, f"{PROBE}-{uuid.uuid4().hex[:8]}")
    write_bytes(probe, b"probe")
    return probe


def check_creates_once(location: str | Path) -> None:
    """Check that the storage refuses to create a file that already exists, by creating a probe file twice.

    Some object stores ignore the condition of a conditional write and overwrite the file.

    Raises:
        StorageError: the store overwrote the probe, or the location is not writable.
    """
    probe = join(location, f"{PROBE}-{uuid.uuid4().hex[:8]}")
    once = create_bytes(probe, b"first") and not create_bytes(probe, b"second")
    remove(probe)
    if not once:
        raise StorageError(
            f"{public_name(location)} writes over a file that must only be created: two drivers could take one run",
            "use a storage with conditional writes (Amazon S3, GCS, a recent MinIO or Ceph), or a shared disk",
        )


def _make_folder(fs: fsspec.AbstractFileSystem, path: str) -> None:
    if OBJECT_STORES.isdisjoint(protocols_of(fs)):
        fs.makedirs(posixpath.dirname(path), exist_ok=True)


def _metadata(fs: fsspec.AbstractFileSystem, path: str, keyword: str) -> dict[str, str]:
    """Return the metadata that an object was written with."""
    return dict(fs.metadata(path) if keyword == "Metadata" else fs.info(path).get("metadata") or {})


def _create_object(fs: fsspec.AbstractFileSystem, path: str, data: bytes, **metadata: dict[str, str]) -> bool:
    """Store an object with a conditional write, and return False if it exists already."""
    try:
        fs.pipe_file(path, data, mode="create", **metadata, **content_type(fs, path))
    except Exception as error:
        if not isinstance(error, FileExistsError) and storage_errors.code(error) != "PreconditionFailed":
            raise
        return False
    return True


def _create_local(path: str, data: bytes) -> bool:
    with temporary_file(path, [data]) as temporary:
        try:
            os.link(temporary, path)
        except FileExistsError:
            return os.stat(temporary).st_nlink > 1  # NFS may lose the response to a successful link
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.EMLINK):
                raise
            raise StorageError(
                f"cannot write {path}: its file system has no hard links, which exclusive creation needs",
                "use another disk, NFS, S3 or GCS",
            ) from error
    return True
