"""Backups reuse unchanged weights, and never lose their last intact copy.

`site` is an endpoint whose run has one adapter each of ada and bruno. The fixture `options` runs a test once with hard
links and once with `--share-weights`. `damage` changes a file in place, as a failing disk does.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.host_work import recording_requests
from benchmarks.memory_bucket import memory_bucket
from magicid import adapters, storage
from magicid.adapters import WEIGHTS_NAME, AdapterRef
from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from serve.backup import create, folders, weights
from tests.serve.backup.site import Site, magicid
from tests.serve.endpoint import publish

SHARE = "--share-weights"


@pytest.fixture(params=[(), (SHARE,)], ids=["links", "shared"])
def options(request: pytest.FixtureRequest) -> tuple[str, ...]:
    return request.param


def back_up(site: Site, *options: str) -> str:
    """Return the command's output, which `Site.back_up` does not."""
    return magicid("backup", site.folder / "backup", *site.settings, *options)


def copies(site: Site, adapter: AdapterRef) -> list[Path]:
    """Return the backups' files that hold a version's weights, without the notes that stand for shared ones."""
    pattern = re.compile(f"/{adapter.identity_id}[./]{adapter.version}/")
    found = sorted((site.folder / "backup").rglob(WEIGHTS_NAME))
    return [file for file in found if pattern.search(str(file)) and file.read_bytes() != weights._NOTE]


def damage(file: str | Path) -> None:
    before = os.stat(file)
    with open(file, "r+b") as stream:
        stream.write(b"damaged")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def check_restores(site: Site, backup: Path | None = None) -> None:
    site.lose("run")
    site.restore(backup)
    for adapter in (site.endpoint.ada, site.endpoint.bruno):
        adapters.verify(adapter.location)


def test_an_unchanged_backup_to_a_bucket_moves_no_weights(site: Site) -> None:
    size = sum(os.path.getsize(adapter.weights) for adapter in (site.endpoint.ada, site.endpoint.bruno))
    with memory_bucket() as bucket:
        settings = (*site.settings, f"adapters={bucket.upload(site.run.location)}")
        arguments = ("backup", f"{bucket.url}/backup", *settings, SHARE)
        moved = []
        for _ in range(2):
            with recording_requests() as requests:
                magicid(*arguments)
            of_weights = [request for request in requests if request.key.endswith(WEIGHTS_NAME)]
            moved.append(sum(request.size for request in of_weights) - 2 * len(weights._NOTE))
        assert moved == [2 * size, 0]
        assert Counter(request.method for request in of_weights) == {"head_object": 4, "put_object": 2}

        key = next(key for key in bucket.objects if key.startswith(f"backup/{folders.SHARED_WEIGHTS}/"))
        intact = bucket.objects[key]
        bucket.put(key, intact[::-1])
        assert "was damaged, and is replaced" in magicid(*arguments)
        assert bucket.objects[key] == intact

        storage.remove(f"{bucket.url}/{key}")  # A lifecycle rule has expired it.
        assert "1 of the 2 adapters" in magicid(*arguments)

        source = next(key for key in bucket.objects if key.endswith(WEIGHTS_NAME) and not key.startswith("backup/"))
        bucket.put(source, intact[::-1])
        for _ in range(2):
            assert f"{source} is missing or damaged" in magicid(*arguments)
        site.lose("run")
        magicid("restore", f"{bucket.url}/backup", *site.settings, "--yes")
    adapters.verify(site.endpoint.ada.location)
    adapters.verify(site.endpoint.bruno.location)


def test_backups_store_weights_once_and_outlive_each_other(site: Site, options, monkeypatch) -> None:
    first = site.back_up(*options)
    with monkeypatch.context() as patch:
        patch.setattr(weights, "copy_file", lambda *_: pytest.fail("weights were copied"))
        second = site.back_up(*options)
        shutil.rmtree(first)
        site.back_up(*options)
    (inode,) = {file.stat().st_ino for file in copies(site, site.endpoint.ada)}
    assert inode != os.stat(site.endpoint.ada.weights).st_ino
    check_restores(site, second)


def test_a_backup_that_is_copied_elsewhere_is_whole_unless_it_shares(site: Site, tmp_path: Path) -> None:
    site.back_up(SHARE)
    for backup, name in ((site.back_up(SHARE), "sharing"), (site.back_up(), "whole")):
        shutil.copytree(backup, tmp_path / "elsewhere" / name)
    shared = (tmp_path / "backup" / folders.SHARED_WEIGHTS).rename(tmp_path / "kept")
    site.lose("run", "backup")
    assert "shared-weights beside it" in site.restore(tmp_path / "elsewhere/sharing", code=2)
    assert not storage.exists(site.run.location)
    site.restore(tmp_path / "elsewhere/whole")
    adapters.verify(site.endpoint.ada.location)

    shared.rename(tmp_path / "elsewhere" / folders.SHARED_WEIGHTS)
    shutil.rmtree(tmp_path / "elsewhere/whole")
    for _ in range(2):  # The repetition recognises the new run, so it needs no --same-run.
        site.restore(tmp_path / "elsewhere/sharing", f"adapters={tmp_path}/new")
    assert adapters.verify(adapters.served_version(f"{tmp_path}/new", "ada").location)


def test_a_backup_changes_nothing_in_earlier_backups(site: Site, options) -> None:
    site.back_up(*options)
    site.back_up(*options)
    earlier = {path: path.is_file() and path.read_bytes() for path in (site.folder / "backup").rglob("*")}
    for path in earlier:
        os.utime(path, (1, 1))
    assert "warning" not in back_up(site, *options)
    for path, content in earlier.items():
        assert (path.stat().st_mtime, path.is_file() and path.read_bytes()) == (1, content), path


def test_expired_weights_are_reported_even_if_the_run_no_longer_has_them(site: Site, options) -> None:
    site.back_up(*options)
    for adapter in (site.endpoint.ada, site.endpoint.bruno):
        copies(site, adapter)[0].unlink()
    adapters.delete(site.run.location, "bruno")
    assert "the weights of 2 of the 2 adapters" in back_up(site, *options)
    assert "warning" not in back_up(site, *options)


@pytest.mark.parametrize("record", [{"state": "done"}, {"state": "failed", "revision": 2, "published_revision": 1}])
def test_a_trained_person_without_an_adapter_is_reported(site: Site, record) -> None:
    for name in ("ada", "bruno"):
        site.record(name, **record)
    site.record("chidi", state="running")
    magicid("adapters", "approve", site.run.location, "bruno")  # The decision stays in the person's folder.
    shutil.rmtree(site.endpoint.bruno.location)
    assert re.findall(r"warning (\w+) is ready, but has no adapter", back_up(site)) == ["bruno"]


def test_a_disk_without_hard_links_gets_copies(site: Site, monkeypatch) -> None:
    def refuse(*_: str) -> None:
        raise OSError(errno.EPERM, "no hard links")

    with monkeypatch.context() as patch:
        patch.setattr(os, "link", refuse)
        site.back_up()
        site.back_up()
    assert [file.stat().st_nlink for file in copies(site, site.endpoint.ada)] == [1, 1]
    check_restores(site)


def test_a_damaged_shared_file_is_replaced_in_all_backups(site: Site, options) -> None:
    first = site.back_up(*options)
    site.back_up(*options)
    damage(copies(site, site.endpoint.ada)[0])
    assert "was damaged, and is replaced" in back_up(site, *options)
    intact = Path(site.endpoint.ada.weights).read_bytes()
    assert {file.read_bytes() for file in copies(site, site.endpoint.ada)} == {intact}
    check_restores(site, first)


@pytest.mark.parametrize("harm", [damage, os.unlink])
@pytest.mark.parametrize("kind", ["links", "shared", "copies"])
def test_damage_in_the_run_does_not_displace_the_intact_copy(site: Site, kind: str, harm, monkeypatch) -> None:
    options = [SHARE] if kind == "shared" else []
    if kind == "copies":  # This is what a bucket gets without the option.
        monkeypatch.setattr(weights, "_link", lambda *_: False)
    earlier = site.back_up(*options)
    harm(site.endpoint.ada.weights)
    for _ in range(2):
        output = back_up(site, *options)
        shutil.rmtree(earlier)
        earlier = output.split()[-1]
        assert output.count("has an earlier backup's copy") == 1
    check_restores(site)


def test_a_damaged_manifest_or_upload_does_not_displace_its_intact_copy(site: Site) -> None:
    photo = site.endpoint.photos.of(site.create(site.a))[0]
    earlier = site.back_up()
    for file in (f"{site.endpoint.ada.location}/manifest.json", site.run.path(photo.uri)):
        damage(file)
    adapters.add_metrics(site.endpoint.bruno, {"identity": 0.5})
    assert back_up(site).count("is damaged") == 2
    shutil.rmtree(earlier)
    check_restores(site)
    assert storage.sha256_stream(site.run.path(photo.uri)) == photo.sha256
    assert adapters.read_manifest(site.endpoint.bruno.location)["metrics"] == {"identity": 0.5}


def test_a_manifest_with_another_hash_is_damaged(site: Site) -> None:
    manifest = Path(site.endpoint.ada.location, "manifest.json")
    intact = manifest.read_text()
    damaged = intact.replace(site.endpoint.ada.sha256, site.endpoint.ada.sha256[:-1] + "x")
    for content, warnings in ((damaged, 1), (intact, 0), (damaged, 1)):
        manifest.write_text(content)
        assert back_up(site).count("manifest.json is damaged") == warnings
    check_restores(site)


def test_weights_that_were_never_intact_are_reported_and_replace_no_intact_ones(site: Site, options) -> None:
    ada = site.endpoint.ada
    intact = Path(ada.weights).read_bytes()
    damage(ada.weights)
    output = back_up(site, *options)
    assert "no backup has an intact copy" in output
    assert storage.sha256_stream(ada.weights) not in Path(output.split()[-1], folders.INDEX).read_text()
    assert copies(site, ada) == []
    Path(ada.weights).write_bytes(intact)
    site.restore()
    adapters.verify(ada.location)
    site.back_up(*options)
    check_restores(site, Path(output.split()[-1]))


def test_one_lost_shared_file_does_not_prevent_the_restore_of_the_others(site: Site, options) -> None:
    site.back_up(*options)
    site.back_up(*options)
    damage(copies(site, site.endpoint.ada)[0])
    site.lose("run")
    assert "add --allow-missing" in site.restore(code=2)
    assert f"adapters/ada/{site.endpoint.ada.version}/{WEIGHTS_NAME} is missing" in site.restore(
        None, "--allow-missing"
    )
    assert adapters.list_identities(site.run.location) == ["bruno"]


def test_a_deleted_persons_weights_expire_with_their_last_backup(site: Site, options) -> None:
    bruno = publish(site.run.location, "bruno", "team-b", 5.0)
    old = site.back_up(*options)
    storage.write_bytes(f"{copies(site, bruno)[0]}.1234.partial", b"left by a killed backup")
    (old / folders.INDEX).write_bytes(b"damaged")
    sweep.delete(site.run.location, "bruno")
    site.back_up(*options)
    assert copies(site, bruno), "an old backup keeps its weights, even if its index is damaged"
    shutil.rmtree(old)
    site.back_up()
    assert list((site.folder / "backup").rglob("*bruno*")) == []
    assert copies(site, site.endpoint.ada)


def test_a_backup_removes_no_weights_of_a_running_one(site: Site, monkeypatch) -> None:
    copy_denials = create._copy_denials

    def delete_and_back_up(*arguments):
        monkeypatch.setattr(create, "_copy_denials", copy_denials)
        adapters.delete(site.run.location, "bruno")
        site.back_up(SHARE)
        return copy_denials(*arguments)

    monkeypatch.setattr(create, "_copy_denials", delete_and_back_up)
    check_restores(site, site.back_up(SHARE))


def test_no_weights_are_removed_while_a_backup_cannot_be_listed(site: Site, monkeypatch) -> None:
    old = site.back_up(SHARE)
    adapters.delete(site.run.location, "bruno")
    list_relative = storage.list_relative

    def list_others(location: str) -> list[str]:
        if location.startswith(str(old)):
            raise StorageError("cannot list it", "try again")
        return list_relative(location)

    with monkeypatch.context() as patch:
        patch.setattr(storage, "list_relative", list_others)
        assert "unused weights may remain" in back_up(site, SHARE)
    check_restores(site, old)


def test_two_backups_of_the_same_second_get_two_folders(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(folders, "NAME_FORMAT", "%Y-%m-%d-%H%M%S")
    monkeypatch.setattr(storage, "exists", lambda _: False)  # Each has looked before the other one wrote.
    assert len({create._start(str(site.folder / "backup"), {}) for _ in range(2)}) == 2
