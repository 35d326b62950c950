"""Backs up and restores adapters' weights, which are large and never change. Functions raise StorageError.

A version's name is the start of its weights' SHA-256, so a file is *intact* if its hash matches its path. A backup
reuses intact weights in one of two ways. On a disk, it makes a hard link to the previous backup's file, and is still
whole. With `--share-weights`, all backups use one file in `shared-weights/`, and have a short note in its place.
Weights that are not intact are left out, because the backup's index would give them a valid hash.
"""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from fsspec.implementations.local import LocalFileSystem

from magicid import storage
from magicid.adapters.versions import MANIFEST_NAME, VERSION, WEIGHTS_NAME
from magicid.errors import StorageError
from magicid.runs.directory import Run
from magicid.storage import errors as storage_errors
from magicid.storage import join, public_name
from magicid.storage._flushing import flush_parent
from magicid.storage._streams import BUCKET_PROTOCOLS, Digest, HashMismatchError, copy_file, hash_file
from serve.backup import files, folders
from serve.backup.folders import Backup

_MANIFEST = re.compile(rf"(adapters/[^/]+/{VERSION.pattern})/{re.escape(MANIFEST_NAME)}")
_SHARED_FOLDER = re.compile(rf".+\.{VERSION.pattern}")
_NOTE = f"These weights are in the folder {folders.SHARED_WEIGHTS} beside this backup.\n".encode()

_Entry = dict[str, Any]  # A file's size and SHA-256 in a backup's index, and the ETags under which it was verified.


def of_manifests(names: Iterable[str]) -> list[str]:
    """Return the paths in a run of the weights that belong to the manifests among these paths."""
    return sorted(f"{match[1]}/{WEIGHTS_NAME}" for name in names if (match := _MANIFEST.fullmatch(name)))


@dataclass(frozen=True)
class Saver:
    """Adds weights to a new backup, which must already have their manifests, because those stop `remove_unused`.

    Attributes:
        previous: The newest complete backup in the same folder, if there is one.
        report: Receives a warning for each damaged file.
    """

    run: Run
    backup: Backup
    previous: Backup | None
    is_sharing: bool
    report: Callable[[str], None]

    def save(self, name: str) -> _Entry | None:
        """Store the weights with this path in the run. Return their entry for the index, or None if none are intact."""
        own = join(self.backup.location, folders.RUN, name)
        if not self.is_sharing:
            return self._link_or_copy(name, own)
        if entry := self._share(name):
            storage.write_bytes(own, _NOTE)
        return entry

    def _previous_entry(self, name: str) -> _Entry:
        """Return the previous backup's entry for these weights, or {} unless they were intact then."""
        entry = self.previous.index["files"].get(f"{folders.RUN}/{name}", {}) if self.previous else {}
        return entry if entry.get("sha256", "").startswith(_version(name)) else {}

    def _share(self, name: str) -> _Entry | None:
        """Make sure that the shared weights are intact, and return their entry, or None if no intact copy exists."""
        target = self.backup.shared_location(name)
        previous = self._previous_entry(name)
        file_version = _file_version(target)
        if _is_in_bucket(target) and previous.get("shared") == file_version:
            return self._check_run(name, Digest(previous["size"], previous["sha256"])) | {"shared": file_version}
        if digest := _digest_if_intact(target, name):
            return self._check_run(name, digest) | {"shared": file_version}
        if (entry := self._copy(name, target)) is None:
            return None
        if file_version:
            self.report(f"warning {public_name(target)} was damaged, and is replaced")
        return entry | {"shared": storage.file_version(target)}

    def _link_or_copy(self, name: str, target: str) -> _Entry | None:
        path = f"{folders.RUN}/{name}"
        if not (self.previous and self._previous_entry(name) and _link(self.previous.locate(path), target)):
            return self._copy(name, target)
        if digest := _digest_if_intact(target, name):
            return self._check_run(name, digest)
        # The previous backup comes last, so that the next backup finds the damage again after an interruption.
        others = reversed(folders.subfolders(self.backup.folder))
        damaged = [file for other in others if _is_link(file := join(other.location, path), target)]
        if entry := self._copy(name, target):
            for file in damaged:
                outcome = "is replaced" if _link(target, file) else "cannot be replaced"
                self.report(f"warning {file} was damaged, and {outcome}")
        return entry

    def _check_run(self, name: str, reused: Digest) -> _Entry:
        """Warn if the run's file is not intact, although the backup has reused a copy. Return that copy's entry."""
        source = self.run.path(name)
        stamp = _stamp(source)
        is_unchanged = bool(stamp) and stamp.items() <= self._previous_entry(name).items()
        if is_unchanged or _digest_if_intact(source, name):
            return reused._asdict() | stamp
        if self._is_published(name):
            self._report_damage(name, has_copy=True)
        return reused._asdict()

    def _copy(self, name: str, target: str) -> _Entry | None:
        """Copy intact weights from the run, or else from an earlier backup. Return None if there are none."""
        source = self.run.path(name)
        stamp = _stamp(source)
        if digest := _copy_if_intact(source, target, name):
            return digest._asdict() | stamp
        if not self._is_published(name):
            return None
        copies = [join(other.location, folders.RUN) for other in folders.subfolders(self.backup.folder)]
        digest = _copy_from_others(self.backup, copies, target, name)
        self._report_damage(name, has_copy=digest is not None)
        return digest._asdict() if digest else None

    def _is_published(self, name: str) -> bool:
        """Return False if the version has just been deleted."""
        return self.run.has(f"{posixpath.dirname(name)}/{MANIFEST_NAME}")

    def _report_damage(self, name: str, *, has_copy: bool) -> None:
        problem = f"warning {public_name(self.run.path(name))} is missing or damaged"
        if has_copy:
            action = "put that copy back into the run, or run `magicid restore`"
            self.report(f"{problem}, so this backup has an earlier backup's copy: {action}")
        else:
            action = "delete that version, and run `magicid retrain` or import it again"
            self.report(f"{problem}, and no backup has an intact copy: {action}")


def report_expired(previous: Backup, report: Callable[[str], None]) -> None:
    """Warn if the previous backup has lost weights. Call this before a new backup copies shared ones again."""
    names = [name for name in previous.index["files"] if name.endswith(f"/{WEIGHTS_NAME}")]
    if missing := sum(not previous.sizes.get(name) for name in names):
        report(
            f"warning the weights of {missing} of the {len(names)} adapters in {public_name(previous.location)} "
            f"have expired or were removed: keep {folders.SHARED_WEIGHTS} out of expiry rules, "
            "and remove old backups only as whole subfolders"
        )


def remove_unused(folder: str, report: Callable[[str], None]) -> None:
    """Remove the shared weights of the versions that no backup in a folder has any more. Report a failure as a warning.

    The backups are listed instead of read, so that running, interrupted, archived and damaged ones keep their weights.
    """
    shared = join(folder, folders.SHARED_WEIGHTS)
    try:
        unused = set(filter(_SHARED_FOLDER.fullmatch, storage.list_folder(shared)[1]))
        for backup in folders.subfolders(folder):
            if unused:
                names = storage.list_relative(join(backup.location, folders.RUN, "adapters"))
                unused -= {folders.shared_name(f"adapters/{name}") for name in names}
    except StorageError as error:
        report(f"warning unused weights may remain in {public_name(shared)}: {error.problem}")
        return
    files.remove_all([join(shared, name) for name in sorted(unused)], report)


def put_back(
    backup: Backup,
    names: Iterable[str],
    run: Run,
    copies: Iterable[str],
    allow_missing: bool,
    report: Callable[[str], None],
) -> None:
    """Give the run intact weights wherever it lacks them.

    Args:
        copies: The locations of the run's other copies, which stand in for a damaged file of the backup.
        allow_missing: Whether weights without any intact copy cause a warning instead of a StorageError.
    """

    def restore(name: str) -> None:
        path = f"{backup.run}/{name}"
        target = run.path(name)
        if _digest_if_intact(target, name):
            return
        # The first way reads the file only once. The second includes that file too, but skips an unreadable one.
        if not allow_missing and _copy_if_intact(backup.locate(path), target, name):
            return
        if _copy_from_others(backup, copies, target, name):
            return
        if not backup.sha256_of(path).startswith(_version(name)):  # They may never have been intact in this backup.
            files.put_back(backup, backup.run, [name] if path in backup.sizes else [], run.location)
        elif not allow_missing:
            raise backup.damage(path)
        report(f"warning {name} is missing or damaged in the run and in all backups")

    files.for_each(restore, names)


def _version(name: str) -> str:
    return name.split("/")[-2]


def _is_in_bucket(location: str) -> bool:
    """Return whether the storage checks its own files, and changes a file's ETag with its content. No disk does."""
    return location.partition("://")[0] in BUCKET_PROTOCOLS


def _stamp(source: str) -> _Entry:
    """Return the field by which the next backup recognises that a run's file is unchanged, or {} if it cannot."""
    return {"source": _file_version(source)} if _is_in_bucket(source) else {}


def _file_version(location: str) -> str:
    """Return `storage.file_version`, or "" if the file does not exist."""
    try:
        return storage.file_version(location)
    except StorageError as error:
        if not storage.is_missing(error):
            raise
        return ""


def _digest_if_intact(location: str, name: str) -> Digest | None:
    try:
        digest = hash_file(location)
    except StorageError as error:  # The disk may have a bad sector, or the object may be in cold storage.
        if storage_errors.transient(error):
            raise
        return None
    return digest if digest and digest.sha256.startswith(_version(name)) else None


def _copy_if_intact(source: str, target: str, name: str) -> Digest | None:
    with suppress(HashMismatchError):
        return copy_file(source, target, _version(name))
    return None


def _copy_from_others(backup: Backup, copies: Iterable[str], target: str, name: str) -> Digest | None:
    """Copy intact weights from the backups' shared folder, or from one of these copies of the run."""
    for source in [backup.shared_location(name), *(join(copy, name) for copy in copies)]:
        if _digest_if_intact(source, name):
            return _copy_if_intact(source, target, name)
    return None


def _link(source: str, target: str) -> bool:
    """Make `target` a hard link to `source`, atomically. Return False if that is impossible, as it is in a bucket."""
    fs, target = storage.open_fs(target)
    if not isinstance(fs, LocalFileSystem):
        return False
    source = storage.open_fs(source)[1]
    temporary = f"{target}.{os.getpid()}.partial"
    try:
        os.link(source, temporary)
        os.replace(temporary, target)
        flush_parent(target)
    except OSError:
        return False
    finally:
        with suppress(OSError):
            os.unlink(temporary)
    return True


def _is_link(file: str, other: str) -> bool:
    with suppress(OSError):
        return file != other and os.path.samefile(storage.open_fs(file)[1], storage.open_fs(other)[1])
    return False
