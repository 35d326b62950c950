"""Lists the files in a folder. Only a folder that does not exist counts as empty; every other failure is an error."""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Iterator
from pathlib import Path

import fsspec
from fsspec.implementations.local import LocalFileSystem

from magicid.storage._file_details import (
    LIST_ACTION,
    MISSING,
    file_details,
    raise_if_bucket_is_missing,
    s3_pages,
    sizes_and_fingerprints,
)
from magicid.storage._file_details import find_remote as find_remote
from magicid.storage.connection import S3, call_with_retries, open_fs, protocols_of, wrap_storage_errors
from magicid.storage.locations import join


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
    return {name: size for name, (size, _) in sizes_and_fingerprints(location).items()}


def fingerprints(location: str | Path) -> dict[str, str]:
    """Map the relative path of each file under a folder to a string that changes whenever the file changes.

    Returns {} if the folder does not exist.

    Raises:
        StorageError: the folder, or anything in it, cannot be listed. The call is not retried, because an HTTP request
            may be waiting for it.
    """
    with wrap_storage_errors("list", location, LIST_ACTION):
        return {name: str(entry) for name, entry in file_details(location).items()}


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
        except MISSING as error:
            raise_if_bucket_is_missing(error)
            return [], []
        for name, is_folder in children:
            if name != path.rstrip("/"):  # object stores may list the folder itself
                (folders if is_folder else files).append(name.rsplit("/", 1)[-1])
        return sorted(files), sorted(folders)

    return call_with_retries("list", location, LIST_ACTION, list_once)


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
    except MISSING:
        return False
    except OSError as error:
        if error.errno != errno.ENAMETOOLONG:  # No file can have such a name.
            raise
        return False
    return True


def _s3_children(fs: fsspec.AbstractFileSystem, path: str) -> Iterator[tuple[str, bool]]:
    """Yield each entry's path, and whether it is a folder. For an empty folder, `ls` would list its parent as well."""
    bucket = path.partition("/")[0]
    for page in s3_pages(fs, path, Delimiter="/"):
        yield from ((f"{bucket}/{entry['Prefix']}".rstrip("/"), True) for entry in page.get("CommonPrefixes", []))
        yield from ((f"{bucket}/{entry['Key']}".rstrip("/"), False) for entry in page.get("Contents", []))
