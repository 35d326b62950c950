"""The layout of a folder of backups, and the choice of the backup to restore.

    <time>/backup.json       the run and the start time; once the backup is complete, also each file's size and SHA-256
    <time>/database.sqlite   the rows of the database
    <time>/clips/, <time>/certificate/, <time>/run/
    permission/run/          the latest withdrawals, blocks and deletions, which all backups share
    permission/copied.json   the fingerprints by which the next update of that copy skips unchanged files
    shared-weights/<identity>.<version>/   the weights of the backups that were made with `--share-weights`

The shell commands of earlier versions wrote no `backup.json`. On one machine they called the database `records.sqlite`.
In a bucket they gave `run/` the run's own name, and kept the database in a separate dump.
"""

from __future__ import annotations

import json
import os
import posixpath
import re
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from magicid import storage
from magicid.adapters.versions import WEIGHTS_NAME
from magicid.errors import StorageError
from magicid.storage import errors as storage_errors
from magicid.storage import join, public_name
from magicid.storage._flushing import make_folder

INDEX = "backup.json"
DATABASE = "database.sqlite"
CLIPS = "clips"
CERTIFICATE = "certificate"
RUN = "run"
SHARED = "permission"
COPIED = "copied.json"
SHARED_WEIGHTS = "shared-weights"
NAME_FORMAT = "%Y-%m-%d-%H%M%S"
_EARLIER_DATABASE = "records.sqlite"
_DATED = re.compile(r"\d{4}-\d\d-\d\d(-\d{6})?")

Hashes = dict[str, str] | None
"""The SHA-256 of a folder's files by relative path, or None if they were not recorded."""
Index = dict[str, dict[str, Any]]
"""The size and the SHA-256 of each file, by its path in the backup."""


@dataclass(frozen=True)
class Backup:
    """One backup's folder, which may be incomplete. Its properties read the storage once, and raise StorageError."""

    location: str

    @property
    def name(self) -> str:
        """The name of the folder."""
        return posixpath.basename(self.location)

    @property
    def folder(self) -> str:
        """The location of the folder of backups that contains this one."""
        return posixpath.dirname(self.location)

    @cached_property
    def _entries(self) -> tuple[list[str], list[str]]:
        return storage.list_folder(self.location)

    @cached_property
    def index(self) -> dict[str, Any]:
        """The content of `backup.json`, or {} for the backup of an earlier version."""
        if INDEX not in self._entries[0]:
            return {}
        try:
            return dict(json.loads(storage.read_bytes(join(self.location, INDEX))))
        except ValueError, TypeError:
            return {"run": RUN}  # A damaged index makes only this backup incomplete.

    @property
    def database(self) -> str | None:
        """The name of the database's file, or None if the folder has none."""
        return next((name for name in (DATABASE, _EARLIER_DATABASE) if name in self._entries[0]), None)

    @property
    def run_folders(self) -> list[str]:
        """The names of the folders that may hold a run's files."""
        return [name for name in self._entries[1] if name not in (CLIPS, CERTIFICATE)]

    @property
    def run(self) -> str:
        """The name of the folder with the run's files."""
        return RUN if self.index or len(self.run_folders) != 1 else self.run_folders[0]

    @property
    def run_location(self) -> str:
        """The location of the folder with the run's files."""
        return join(self.location, self.run)

    @property
    def is_backup(self) -> bool:
        """Whether a backup was started in this folder."""
        return bool(self.index or self.database or (_DATED.fullmatch(self.name) and self.run_folders))

    @property
    def is_complete(self) -> bool:
        """Whether the backup has ended. For an earlier version's backup, this only means that it reached the run."""
        if self.index or self.database == DATABASE:
            return "files" in self.index
        return self.is_backup and self.run in self.run_folders

    @cached_property
    def sizes(self) -> dict[str, int]:
        """The size in bytes of every file, by its path in the backup. Files that `backup.json` lacks are left out."""
        sizes = storage.file_sizes(self.location)
        if shared := list(filter(self._is_shared, sizes)):
            stored = storage.file_sizes(join(self.folder, SHARED_WEIGHTS))
            sizes |= {name: stored.get(f"{shared_name(name.partition('/')[2])}/{WEIGHTS_NAME}", 0) for name in shared}
        if "files" in self.index:
            sizes = {name: size for name, size in sizes.items() if name in self.index["files"]}
        for name in sizes:
            if name.startswith("/") or ".." in name.split("/"):  # A bucket allows names that would leave the target.
                raise self.damage(repr(name))
        return {name: size for name, size in sizes.items() if not name.endswith(".partial")}

    def _is_shared(self, name: str) -> bool:
        return "shared" in self.index.get("files", {}).get(name, {})

    def locate(self, name: str) -> str:
        """Return the location of the content of the file with this path in the backup."""
        return self.shared_location(name.partition("/")[2]) if self._is_shared(name) else join(self.location, name)

    def shared_location(self, name: str) -> str:
        """Return where the folder's backups share the weights that have this path in the run."""
        return join(self.folder, SHARED_WEIGHTS, shared_name(name), WEIGHTS_NAME)

    def files_in(self, folder: str) -> list[str]:
        """Return the paths of the files below one of the backup's folders, relative to that folder."""
        return [name.removeprefix(f"{folder}/") for name in sorted(self.sizes) if name.startswith(f"{folder}/")]

    def hashes_in(self, folder: str) -> Hashes:
        """Return the SHA-256 of the files below one of the backup's folders, by their paths relative to that folder."""
        if "files" not in self.index:
            return None
        prefix = f"{folder}/"
        entries = self.index["files"].items()
        return {name.removeprefix(prefix): entry["sha256"] for name, entry in entries if name.startswith(prefix)}

    def copies_of_run(self, restored: Backup) -> dict[str, Hashes]:
        """Return this folder's copies of the run that `restored` has, by location."""
        names = {RUN, restored.run, posixpath.basename(restored.index.get("run", RUN))}
        return {join(self.location, name): self.hashes_in(name) for name in self.run_folders if name in names}

    def check_files(self, allow_missing_weights: bool = False) -> None:
        """Raise StorageError if a file of `backup.json` is missing or has another size."""
        for name, stored in self.index.get("files", {}).items():
            if self.sizes.get(name) != stored["size"] and not (allow_missing_weights and name.endswith(WEIGHTS_NAME)):
                raise self.damage(name)

    def sha256_of(self, name: str) -> str:
        """Return the SHA-256 that a file had when it was backed up, or "" if it was not recorded."""
        return str(self.index.get("files", {}).get(name, {}).get("sha256", ""))

    def damage(self, name: str) -> StorageError:
        """Return the error for a missing or damaged file."""
        action = "restore another backup"
        if self._is_shared(name):
            action = f"put an intact copy of the backups' folder {SHARED_WEIGHTS} beside it"
        if name.endswith(WEIGHTS_NAME):
            action += ", or add --allow-missing to continue without the adapters that have no intact copy"
        return StorageError(f"{name} is missing or damaged in {public_name(self.location)}", action)


def shared_name(name: str) -> str:
    """Return the name of a version's folder in `SHARED_WEIGHTS`, given the path in the run of one of its files."""
    return ".".join(name.split("/")[1:3])


def absolute(location: str) -> str:
    """Return a folder's URL or absolute path, without a trailing slash."""
    location = location.removeprefix("file://")
    return location.rstrip("/") if "://" in location else os.path.abspath(location)


def make_private(location: str) -> None:
    """Create a local folder that only its owner can read, because it will hold photos and signing keys."""
    location = absolute(location)
    if "://" not in location:
        with storage.wrap_storage_errors("create", location, "check the write permission, or choose another folder"):
            make_folder(location, mode=0o700)


def subfolders(folder: str) -> list[Backup]:
    """Return the subfolders that may be backups, newest first, without opening them. Raises StorageError."""
    names = reversed(storage.list_folder(folder)[1])
    backups = [Backup(join(folder, name)) for name in names if name not in (SHARED, SHARED_WEIGHTS)]
    backups.sort(key=lambda backup: not _DATED.fullmatch(backup.name))  # A renamed backup counts as the oldest.
    return backups


def newest_complete(folder: str) -> Backup | None:
    """Return the folder's newest backup that is complete and readable, if any. Raises StorageError."""
    for backup in subfolders(folder):
        try:
            if "files" in backup.index:
                return backup
        except StorageError as error:
            if storage_errors.transient(error):
                raise
    return None


def choose(location: str) -> Backup:
    """Return the backup at `location`, or the newest complete backup in that folder. Raises StorageError."""
    named = Backup(absolute(location))
    for backup in [named] if named.is_backup else subfolders(named.location):
        if backup.is_complete:
            return backup
    if named.is_backup:
        raise StorageError(f"the backup {public_name(location)} is incomplete", "restore another backup")
    raise StorageError(f"{public_name(location)} has no complete backup", "give the folder that `magicid backup` wrote")
