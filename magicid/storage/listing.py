"""Lists the files in a folder."""

from __future__ import annotations

import itertools
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from fsspec.implementations.local import LocalFileSystem

from magicid.storage.connection import call_with_retries, open_fs, wrap_storage_errors
from magicid.storage.locations import join

_LIST_ACTION = "check that the folder is readable"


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
    files = call_with_retries("list", location, _LIST_ACTION, lambda: _file_details(location))
    return {name: int(entry["size"] or 0) for name, entry in files.items()}


def fingerprints(location: str | Path) -> dict[str, str]:
    """Map the relative path of each file under a folder to a string that changes whenever the file changes.

    Returns {} if the folder does not exist.

    Raises:
        StorageError: the folder cannot be listed. The call is not retried, because an HTTP request is waiting for it.
    """
    with wrap_storage_errors("list", location, _LIST_ACTION):
        return {name: str(entry) for name, entry in _file_details(location, OSError).items()}


def list_folder(location: str | Path) -> tuple[list[str], list[str]]:
    """Return (file names, subfolder names) for the entries directly in a folder.

    Both lists are empty if the folder does not exist. Raises StorageError if it cannot be listed.
    """
    fs, path = open_fs(location)

    def list_once() -> tuple[list[str], list[str]]:
        files, folders = list[str](), list[str]()
        try:
            if isinstance(fs, LocalFileSystem):  # fsspec's listing takes fifteen times as long
                with os.scandir(path) as entries:
                    children = [(entry.name, entry.is_dir()) for entry in entries]
            else:
                children = [
                    (entry["name"].rstrip("/"), entry["type"] == "directory") for entry in fs.ls(path, detail=True)
                ]
        except (FileNotFoundError, NotADirectoryError):
            return [], []
        for name, is_folder in children:
            if name != path.rstrip("/"):  # object stores may list the folder itself
                (folders if is_folder else files).append(name.rsplit("/", 1)[-1])
        return sorted(files), sorted(folders)

    return call_with_retries("list", location, _LIST_ACTION, list_once)


def list_names(location: str | Path) -> list[str]:
    """Return the sorted names of a folder's files and subfolders; [] if it is missing. Raises StorageError."""
    return sorted(itertools.chain(*list_folder(location)))


def _file_details(location: str | Path, *skipped_errors: type[OSError]) -> dict[str, dict[str, Any]]:
    """Return the file system's details of every file below a folder, by relative path.

    Args:
        skipped_errors: on a local disk, a file or folder that raises one of these is left out.
    """
    fs, path = open_fs(location)
    if isinstance(fs, LocalFileSystem):  # fsspec's listing takes five times as long
        return _local_file_details(path, FileNotFoundError, NotADirectoryError, *skipped_errors)
    try:
        files = fs.find(path, detail=True)
    except FileNotFoundError:
        return {}
    return {name[len(path.rstrip("/")) + 1 :]: entry for name, entry in files.items()}


def _local_file_details(top: str, *skipped_errors: type[OSError]) -> dict[str, dict[str, Any]]:
    """List a local folder recursively. Symbolic links are followed, unless they lead back to a parent folder."""

    def details(status: os.stat_result) -> dict[str, Any]:
        return {"size": status.st_size, "changed": status.st_mtime_ns, "inode": status.st_ino}

    if os.path.isfile(top):
        return {"": details(os.stat(top))}
    files, folders = {}, [(top, "", tuple[str, ...]())]
    while folders:
        path, prefix, parents = folders.pop()
        with suppress(*skipped_errors), os.scandir(path) as entries:
            parents = (*parents, path)
            for entry in entries:
                if not entry.is_dir():
                    with suppress(*skipped_errors):  # removed in the meantime, or a broken link
                        files[prefix + entry.name] = details(entry.stat())
                elif not (entry.is_symlink() and any(os.path.samefile(entry, folder) for folder in parents)):
                    folders.append((entry.path, f"{prefix}{entry.name}/", parents))
    return files
