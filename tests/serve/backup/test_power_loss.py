"""A change that a command has acknowledged survives a power loss.

`Disk` models the least that POSIX promises: a folder keeps the entries that it had when it was last flushed, and a new
file keeps its content only if it was flushed. `site` is an endpoint whose run has one adapter each of ada and bruno.
"""

from __future__ import annotations

import errno
import os
import stat
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

from magicid import adapters, storage
from magicid.adapters import certificates
from magicid.errors import StorageError
from magicid.storage._single_files import remove_unconfirmed
from serve.database import Database
from tests.serve.backup.site import magicid
from tests.serve.endpoint import publish


def entries_of(folder):
    with os.scandir(folder) as entries:
        return {entry.name: entry.inode() for entry in entries if not entry.name.endswith(".partial")}


class Disk:
    def __init__(self, root):
        self.root = root
        self.lock = threading.Lock()
        self.folders = {path.stat().st_ino: entries_of(path) for path in self.list_folders()}
        self.files = {path.stat().st_ino for path in root.rglob("*") if path.is_file()}

    def list_folders(self):
        return [self.root, *filter(Path.is_dir, self.root.rglob("*"))]

    def flush(self, descriptor):
        details = os.fstat(descriptor)
        if stat.S_ISDIR(details.st_mode):
            with self.lock:  # An earlier listing of another thread must not replace a later one.
                self.folders[details.st_ino] = entries_of(descriptor)
        else:
            self.files.add(details.st_ino)

    def find_losses(self):
        """Return the paths that a power loss would remove, empty, or bring back."""
        losses = []
        for folder in self.list_folders():
            changed = entries_of(folder).items() ^ self.folders.get(folder.stat().st_ino, {}).items()
            losses += [folder / name for name, _ in changed]
            losses += [file for file in folder.iterdir() if file.is_file() and file.stat().st_ino not in self.files]
        return [str(path) for path in losses if not path.name.startswith("records.sqlite")]  # SQLite flushes itself.


@contextmanager
def surviving_power_loss(root):
    """Assert that the block changes a folder, and flushes every change."""
    disk = Disk(root)
    unflushed = Disk(root)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", disk.flush)
        yield
    assert unflushed.find_losses()
    assert disk.find_losses() == []


@pytest.mark.parametrize(
    "command",
    [
        "identities withdraw ada --run {run}",
        "identities block ada --run {run}",
        "adapters reject {run} ada",
        "adapters delete {run} ada --yes",
        "identities delete ada --run {run} --yes",
        "migrate {run} {run}-moved/run",
    ],
)
def test_a_command_flushes_its_changes(site, command):
    adapters.delete(site.run.location, "bruno")  # His weights equal ada's, so her deletion would report them.
    with surviving_power_loss(site.folder):
        magicid(*command.format(run=site.run.location).split())


def test_a_publication_is_flushed(site):
    with surviving_power_loss(site.folder):
        publish(site.run.location, "chidi", "team-a")


@pytest.mark.parametrize("options", [(), ("--share-weights",)])
def test_backups_and_a_restore_are_flushed(site, options):
    for _ in range(2):  # The second backup reuses the weights.
        with surviving_power_loss(site.folder):
            site.back_up(*options)
    site.lose("run", "data")
    with surviving_power_loss(site.folder):
        site.restore()


def test_a_new_certificate_and_a_databases_folder_are_flushed(tmp_path):
    with surviving_power_loss(tmp_path):
        certificates.make_files(tmp_path / "data/certificate")
    with surviving_power_loss(tmp_path):
        Database(f"sqlite:///{tmp_path}/other/records.sqlite").close()


def test_an_unconfirmed_removal_is_flushed(tmp_path):
    (tmp_path / "file").touch()
    with surviving_power_loss(tmp_path):
        remove_unconfirmed(f"{tmp_path}/file")


def fail_for_folders(monkeypatch, code):
    def flush(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", flush)


@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EACCES, errno.ENOSPC])
def test_a_mount_that_cannot_flush_folders_works(tmp_path, monkeypatch, code):
    fail_for_folders(monkeypatch, code)
    storage.write_bytes(tmp_path / "run/written", b"data")
    assert storage.create_bytes(tmp_path / "run/created", b"data")
    storage.remove(tmp_path / "run/written")
    assert os.listdir(tmp_path / "run") == ["created"]


def test_a_failing_disk_acknowledges_nothing(tmp_path, monkeypatch):
    fail_for_folders(monkeypatch, errno.EIO)
    with pytest.raises(StorageError, match="Input/output error"):
        storage.create_bytes(tmp_path / "withdrawal", b"data")
