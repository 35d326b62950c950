"""A failed lookup, listing or removal is an error. It never looks like a missing file or a finished removal."""

from __future__ import annotations

import errno
import os

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from magicid import storage
from magicid.errors import StorageError
from magicid.storage import errors as storage_errors


def fail(monkeypatch, function, location, number, times=1000):
    """Make a function of `os` fail with an errno for one path."""
    real = getattr(os, function)
    failures = iter(range(times))

    def failing(path, *arguments, **options):
        if str(path) == str(location) and next(failures, None) is not None:
            raise OSError(number, os.strerror(number))
        return real(path, *arguments, **options)

    monkeypatch.setattr(os, function, failing)


@pytest.mark.parametrize("call", [storage.exists, storage.remove, storage.list_relative, storage.fingerprints])
@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
def test_a_failed_lookup_is_not_a_missing_file(call, number, tmp_path, monkeypatch):
    storage.write_bytes(tmp_path / "tombstone", b"1")
    fail(monkeypatch, "stat", tmp_path / "tombstone", number)
    with pytest.raises(StorageError, match=os.strerror(number)) as caught:
        call(tmp_path / "tombstone")
    assert not storage.is_missing(caught.value)


def test_a_path_that_cannot_exist_is_missing(tmp_path):
    storage.write_bytes(tmp_path / "file", b"1")
    for name in ("none", "file/below", "x" * 300):
        assert not storage.exists(tmp_path / name)
        storage.remove(tmp_path / name)


def test_a_stale_handle_is_an_outage_that_a_retry_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(storage.connection, "_PAUSE_S", 0.001)
    storage.write_bytes(tmp_path / "ada.json", b"1")
    fail(monkeypatch, "scandir", tmp_path, errno.ESTALE, times=2)
    with pytest.raises(StorageError, match="cannot list") as caught:
        storage.fingerprints(tmp_path)
    assert storage_errors.outage(caught.value)
    assert storage.list_relative(tmp_path) == ["ada.json"]


def test_a_broken_link_is_removed(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "nothing")
    storage.remove(tmp_path / "link")
    assert os.listdir(tmp_path) == []


def test_a_folder_that_fsspec_fails_to_list_is_not_left_out(monkeypatch):
    class Server(fsspec.AbstractFileSystem):
        is_down = False

        def ls(self, path, detail=True):
            if path == "run":
                return [{"name": "run/ada", "type": "directory", "size": 0}]
            if self.is_down:
                raise OSError(errno.EIO, "the disk failed")
            return [{"name": "run/ada/photo", "type": "file", "size": 3}]

    server = Server()
    monkeypatch.setattr(fsspec.core, "url_to_fs", lambda url, **options: (server, "run"))
    assert storage.file_sizes("sftp://host/run") == {"ada/photo": 3}
    server.is_down = True
    with pytest.raises(StorageError, match="the disk failed"):
        storage.file_sizes("sftp://host/run")


def test_a_removal_that_the_storage_ignores_is_an_error(monkeypatch, request):
    folder = f"memory://{request.node.name}"
    storage.write_bytes(f"{folder}/ada/photo", b"1")
    monkeypatch.setattr(MemoryFileSystem, "rm", lambda *_, **__: None)
    for location in (f"{folder}/ada", f"{folder}/ada/photo"):
        with pytest.raises(StorageError, match="accepted the deletion, but still lists 1 of 1 files"):
            storage.remove(location)
    with pytest.raises(StorageError, match="accepts files, but they cannot be deleted"):
        storage.check_deletable(folder)
    storage.check_writable(folder)  # A video can still be written there.


def test_a_file_written_after_its_removal_is_no_failure(monkeypatch, request):
    location = f"memory://{request.node.name}/row"
    storage.write_bytes(location, b"old")
    monkeypatch.setattr(MemoryFileSystem, "rm", lambda *_, **__: storage.write_bytes(location, b"newer"))
    storage.remove(location)
    assert storage.read_bytes(location) == b"newer"
