"""Lists the files in a folder. Only a folder that does not exist counts as empty; every other failure is an error."""

from __future__ import annotations

import errno
import itertools
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import fsspec
from fsspec.implementations.local import LocalFileSystem

from magicid.storage import errors as storage_errors
from magicid.storage.connection import S3, call_with_retries, open_fs, protocols_of, wrap_storage_errors
from magicid.storage.locations import join

_LIST_ACTION = "check that the folder is readable"
_MISSING = (FileNotFoundError, NotADirectoryError)


def list_files(location: str | Path, suffix: str = "") -> list[str]:
    """Return the sorted locations of all files below a folder that end with `suffix`; [] if it is missing.

    Raises StorageError when the folder cannot be listed.
    """
    fs, path = open_fs(location)
    folder = path if isinstance(fs, LocalFileSystem) else fs.unstrip_protocol(path)
    files = [join(folder, name) if name else folder for name in file_sizes(location)]
    return sorted(file for file in files if file.endswith(suffix) and not file.endswith(".partial"))


def list_relative(location: str | Path) -> list[str]:
    """Return the relative paths of all files under a folder, or [] if the folder does not exist.

    Temporary files of unfinished writes are included.

    Raises StorageError when the folder cannot be listed.
    """
    return sorted(file_sizes(location))


def file_sizes(location: str | Path) -> dict[str, int]:
    """Return the size in bytes of every file below a folder, by relative path; {} if the folder is missing.

    Raises StorageError when the folder cannot be listed.
    """
    return {name: size for name, (size, _) in _sizes_and_fingerprints(location).items()}


def _sizes_and_fingerprints(location: str | Path) -> dict[str, tuple[int, str]]:
    """Return the values of `file_sizes` and `fingerprints` from one listing. Raises StorageError."""
    files = call_with_retries("list", location, _LIST_ACTION, lambda: _file_details(location))
    return {name: (int(entry["size"] or 0), str(entry)) for name, entry in files.items()}


def fingerprints(location: str | Path) -> dict[str, str]:
    """Map the relative path of each file under a folder to a string that changes whenever the file changes.

    Returns {} if the folder does not exist.

    Raises:
        StorageError: the folder, or anything in it, cannot be listed. The call is not retried, because an HTTP request
            may be waiting for it.
    """
    with wrap_storage_errors("list", location, _LIST_ACTION):
        return {name: str(entry) for name, entry in _file_details(location).items()}


def list_folder(location: str | Path) -> tuple[list[str], list[str]]:
    """Return (file names, subfolder names) for the entries directly in a folder.

    Both lists are empty if the folder does not exist. Raises StorageError if it cannot be listed.
    """
    fs, path = open_fs(location)

    def list_once() -> tuple[list[str], list[str]]:
        files = list[str]()
        folders = list[str]()
        try:
            if isinstance(fs, LocalFileSystem):  # fsspec's listing takes fifteen times as long
                with os.scandir(path) as entries:
                    children = [(entry.name, entry.is_dir()) for entry in entries]
            elif "/" in path and not S3.isdisjoint(protocols_of(fs)):
                children = list(_s3_children(fs, path))
            else:
                children = [
                    (entry["name"].rstrip("/"), entry["type"] == "directory") for entry in fs.ls(path, detail=True)
                ]
        except _MISSING as error:
            _raise_if_bucket_is_missing(error)
            return [], []
        for name, is_folder in children:
            if name != path.rstrip("/"):  # object stores may list the folder itself
                (folders if is_folder else files).append(name.rsplit("/", 1)[-1])
        return sorted(files), sorted(folders)

    return call_with_retries("list", location, _LIST_ACTION, list_once)


def list_names(location: str | Path) -> list[str]:
    """Return the sorted names of a folder's files and subfolders; [] if it is missing. Raises StorageError."""
    return sorted(itertools.chain(*list_folder(location)))


def is_present(fs: fsspec.AbstractFileSystem, path: str, *, follow_symlinks: bool = True) -> bool:
    """Return whether a file or folder exists. Unlike fsspec's `exists`, this raises the error of a failed lookup."""
    try:
        if isinstance(fs, LocalFileSystem):
            os.stat(path, follow_symlinks=follow_symlinks)
        else:
            fs.info(path)
    except _MISSING:
        return False
    except OSError as error:
        if error.errno != errno.ENAMETOOLONG:  # No file can have such a name.
            raise
        return False
    return True


def find_remote(fs: fsspec.AbstractFileSystem, path: str) -> dict[str, dict[str, Any]]:
    """Return the details of a remote file, or of every file below a remote folder, by full path."""
    try:
        if not S3.isdisjoint(protocols_of(fs)):
            return _s3_files(fs, path)
        if fs.async_impl or type(fs).find is not fsspec.AbstractFileSystem.find:
            return dict(fs.find(path, detail=True))
        entries = fs.ls(path, detail=True)  # fsspec's default `find` leaves out the folders that it fails to list
    except _MISSING as error:
        _raise_if_bucket_is_missing(error)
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
    for page in _s3_pages(fs, path):
        for entry in page.get("Contents", []):
            name = f"{bucket}/{entry['Key']}"
            files[name] = {**entry, "Key": name, "type": "file", "size": entry["Size"], "name": name}
    if not files and "/" in path.rstrip("/") and (entry := fs.info(path))["type"] == "file":
        return {entry["name"]: {**entry, "Key": entry["name"]}}
    return files


def _s3_children(fs: fsspec.AbstractFileSystem, path: str) -> Iterator[tuple[str, bool]]:
    """Yield each entry's path, and whether it is a folder. For an empty folder, `ls` would list its parent as well."""
    bucket = path.partition("/")[0]
    for page in _s3_pages(fs, path, Delimiter="/"):
        yield from ((f"{bucket}/{entry['Prefix']}".rstrip("/"), True) for entry in page.get("CommonPrefixes", []))
        yield from ((f"{bucket}/{entry['Key']}".rstrip("/"), False) for entry in page.get("Contents", []))


def _s3_pages(fs: fsspec.AbstractFileSystem, path: str, **options: str) -> Iterator[dict[str, Any]]:
    bucket, _, folder = path.rstrip("/").partition("/")
    request = {"Bucket": bucket, "Prefix": f"{folder}/".lstrip("/"), **options, **fs.req_kw}
    while True:
        yield (page := fs.call_s3("list_objects_v2", **request))
        if not page.get("IsTruncated"):
            return
        request["ContinuationToken"] = page["NextContinuationToken"]


def _raise_if_bucket_is_missing(error: OSError) -> None:
    """Raise the error again if it names a missing bucket. That means a wrong name or server, not an empty folder."""
    if storage_errors.code(error) == "NoSuchBucket":
        raise error


def _file_details(location: str | Path) -> dict[str, dict[str, Any]]:
    """Return the file system's details of every file below a folder, by relative path."""
    fs, path = open_fs(location)
    if isinstance(fs, LocalFileSystem):  # fsspec's listing takes five times as long
        return _local_file_details(path)
    return {name[len(path.rstrip("/")) + 1 :]: entry for name, entry in find_remote(fs, path).items()}


def _local_file_details(top: str) -> dict[str, dict[str, Any]]:
    """List a local folder recursively. Symbolic links are followed, unless they lead back to a parent folder."""

    def details(status: os.stat_result) -> dict[str, Any]:
        return {"size": status.st_size, "changed": status.st_mtime_ns, "inode": status.st_ino}

    with suppress(*_MISSING):
        if stat.S_ISREG((status := os.stat(top)).st_mode):
            return {"": details(status)}
    files = {}
    folders = [(top, "", tuple[str, ...]())]
    while folders:
        path, prefix, parents = folders.pop()
        with suppress(*_MISSING), os.scandir(path) as entries:
            parents = (*parents, path)
            for entry in entries:
                if not entry.is_dir():
                    with suppress(*_MISSING):  # removed in the meantime, or a broken link
                        files[prefix + entry.name] = details(entry.stat())
                elif entry.name == "lost+found" and not os.access(entry, os.R_OK):
                    continue  # A mounted volume has this folder, which only root can read or write.
                elif not (entry.is_symlink() and any(os.path.samefile(entry, folder) for folder in parents)):
                    folders.append((entry.path, f"{prefix}{entry.name}/", parents))
    return files
