"""The names of backups and of their files are not trusted.

A backup is a folder that is named after its time, with an index of its files. `folders.choose` picks the one to
restore.
"""

import stat

import pytest

from magicid import storage
from magicid.errors import StorageError
from serve.backup import folders


def test_a_name_that_leaves_the_backup_is_refused(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(storage, "file_sizes", lambda _: {"clips/../../outside": 1})
    with pytest.raises(StorageError, match="damaged"):
        folders.Backup(str(tmp_path)).files_in("clips")


def test_a_renamed_backup_is_not_the_newest(tmp_path) -> None:
    for name in ("before-upgrade", "2031-05-03-020000"):
        storage.write_bytes(str(tmp_path / name / folders.INDEX), b'{"files": {}}')
    assert folders.choose(str(tmp_path)).name == "2031-05-03-020000"


def test_a_backup_with_a_damaged_or_removed_index_is_skipped(tmp_path) -> None:
    storage.write_bytes(str(tmp_path / "2031-05-01" / folders.INDEX), b'{"files": {}}')
    storage.write_bytes(str(tmp_path / "2031-05-02" / folders.INDEX), b'{"fil')
    for name in (folders.DATABASE, "run/run.json"):
        storage.write_bytes(str(tmp_path / "2031-05-03" / name), b"{}")
    assert folders.choose(str(tmp_path)).name == "2031-05-01"


def test_a_file_that_the_index_lacks_is_left_out(tmp_path) -> None:
    storage.write_json(tmp_path / folders.INDEX, {"files": {"run/run.json": {}}})
    for name in ("run.json", "adapters/eve/1/manifest.json"):
        storage.write_bytes(str(tmp_path / "run" / name), b"{}")
    assert folders.Backup(str(tmp_path)).files_in("run") == ["run.json"]


def test_a_file_url_is_private_too(tmp_path) -> None:
    folders.make_private(f"file://{tmp_path}/backup")
    assert stat.S_IMODE((tmp_path / "backup").stat().st_mode) == 0o700
