"""Lists the files below a folder with their details, in one request where the store allows it."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import fsspec
from fsspec.implementations.local import LocalFileSystem

from magicid.storage import errors as storage_errors
from magicid.storage.connection import S3, call_with_retries, open_fs, protocols_of

LIST_ACTION = "check that the folder is readable"
MISSING = (FileNotFoundError, NotADirectoryError)


def sizes_and_fingerprints(location: str | Path) -> dict[str, tuple[int, str]]:
    """Return the values of `file_sizes` and `fingerprints` from one listing. Raises StorageError."""
    files = call_with_retries("list", location, LIST_ACTION, lambda: file_details(location))
    return {name: (int(entry["size"] or 0), str(entry)) for name, entry in files.items()}


def find_remote(fs: fsspec.AbstractFileSystem, path: str) -> dict[str, dict[str, Any]]:
    """Return the details of a remote file, or of every file below a remote folder, by full path."""
    try:
        if not S3.isdisjoint(protocols_of(fs)):
            return _s3_files(fs, path)
        if fs.async_impl or type(fs).find is not fsspec.AbstractFileSystem.find:
            return dict(fs.find(path, detail=True))
        entries = fs.ls(path, detail=True)  # fsspec's default `find` leaves out the folders that it fails to list
    except MISSING as error:
        raise_if_bucket_is_missing(error)
        return {}
    files = {}
    for entry in entries:
        if entry["type"] != "directory":
            files[entry["name"]] = entry
        elif entry["name"].rstrip("/") != path.rstrip("/"):
            files |= find_remote(fs, entry["name"])
    return files


def _s3_files(fs: fsspec.AbstractFileSystem, path: str) -> dict[str, dict[str, Any]]:
    """Return the result of s3fs's `find`, whose time grows with the square of the number of folders."""
    bucket = path.partition("/")[0]
    files = {}
    for page in s3_pages(fs, path):
        for entry in page.get("Contents", []):
            name = f"{bucket}/{entry['Key']}"
            files[name] = {**entry, "Key": name, "type": "file", "size": entry["Size"], "name": name}
    if not files and "/" in path.rstrip("/") and (entry := fs.info(path))["type"] == "file":
        return {entry["name"]: {**entry, "Key": entry["name"]}}
    return files


def s3_pages(fs: fsspec.AbstractFileSystem, path: str, **options: str) -> Iterator[dict[str, Any]]:
    bucket, _, folder = path.rstrip("/").partition("/")
    request = {"Bucket": bucket, "Prefix": f"{folder}/".lstrip("/"), **options, **fs.req_kw}
    while True:
        yield (page := fs.call_s3("list_objects_v2", **request))
        if not page.get("IsTruncated"):
            return
        request["ContinuationToken"] = page["NextContinuationToken"]


def raise_if_bucket_is_missing(error: OSError) -> None:
    """Raise the error again if it names a missing bucket. That means a wrong name or server, not an empty folder."""
    if storage_errors.code(error) == "NoSuchBucket":
        raise error


def file_details(location: str | Path) -> dict[str, dict[str, Any]]:
    """Return the file system's details of every file below a folder, by relative path."""
    fs, path = open_fs(location)
    if isinstance(fs, LocalFileSystem):  # fsspec's listing takes five times as long
        return _local_file_details(path)
    return {name[len(path.rstrip("/")) + 1 :]: entry for name, entry in find_remote(fs, path).items()}


def _local_file_details(top: str) -> dict[str, dict[str, Any]]:
    """List a local folder recursively. Symbolic links are followed, unless they lead back to a parent folder."""

    def details(status: os.stat_result) -> dict[str, Any]:
        return {"size": status.st_size, "changed": status.st_mtime_ns, "inode": status.st_ino}

    with suppress(*MISSING):
        if stat.S_ISREG((status := os.stat(top)).st_mode):
            return {"": details(status)}
    files = {}
    folders = [(top, "", tuple[str, ...]())]
    while folders:
        path, prefix, parents = folders.pop()
        with suppress(*MISSING), os.scandir(path) as entries:
            parents = (*parents, path)
            for entry in entries:
                if not entry.is_dir():
                    with suppress(*MISSING):  # removed in the meantime, or a broken link
                        files[prefix + entry.name] = details(entry.stat())
                elif entry.name == "lost+found" and not os.access(entry, os.R_OK):
                    continue  # A mounted volume has this folder, which only root can read or write.
                elif not (entry.is_symlink() and any(os.path.samefile(entry, folder) for folder in parents)):
                    folders.append((entry.path, f"{prefix}{entry.name}/", parents))
    return files
