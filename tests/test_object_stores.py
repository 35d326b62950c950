"""Exclusive creation on every kind of store, against real servers."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from magicid import storage
from magicid.errors import StorageError
from magicid.people import consent, permission
from tests.object_store import gcs_bucket, s3_bucket

pytestmark = [pytest.mark.slow, pytest.mark.process_timing]

ROOT = Path(__file__).parent.parent


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    with ExitStack() as stack:
        yield {
            "file": str(tmp_path_factory.mktemp("local")),
            "memory": "memory://stores",
            "s3": stack.enter_context(s3_bucket(tmp_path_factory.mktemp("s3") / "log")),
            "gs": stack.enter_context(gcs_bucket()),
        }


@pytest.fixture(params=["file", "memory", "s3", "gs"])
def store(request: pytest.FixtureRequest, stores: dict[str, str]) -> str:
    return stores[request.param]


def test_a_file_is_created_once(store: str) -> None:
    place = f"{store}/lease/000001.json"
    assert storage.create_bytes(place, b"first") is True
    assert storage.create_bytes(place, b"second") is False
    assert storage.create_bytes(place, b"first") is False  # also with identical content
    assert storage.read_bytes(place) == b"first"
    assert storage.list_files(f"{store}/lease") == [place.replace("memory://", "memory:///")]
    storage.remove(place)
    assert storage.create_bytes(place, b"third") is True
    assert storage.read_bytes(place) == b"third"


def test_large_files_survive_upload_and_download(store: str, tmp_path: Path) -> None:
    (tmp_path / "weights").write_bytes(bytes(1000))
    for name in ("a/weights", "weights"):
        storage.upload(tmp_path / "weights", f"{store}/models/one/{name}")
    assert storage.file_sizes(f"{store}/models/one") == {"a/weights": 1000, "weights": 1000}
    assert storage.file_sizes(f"{store}/models/none") == {}
    storage.download(f"{store}/models/one/a/weights", tmp_path / "here" / "weights")
    assert (tmp_path / "here" / "weights").read_bytes() == bytes(1000)
    with pytest.raises(StorageError, match="cannot read"):
        storage.download(f"{store}/models/none/weights", tmp_path / "here" / "none")
    assert [file.name for file in (tmp_path / "here").iterdir()] == ["weights"]


RACER = """
import sys
from magicid import storage
won = 0
for number in range(25):
    won += storage.create_bytes(f"{sys.argv[1]}/race/{number}", sys.argv[2].encode() * 50_000)
print(won)
"""


@pytest.mark.parametrize("kind", ["file", "gs"])  # moto's conditional write is not atomic
def test_exactly_one_of_several_processes_creates_the_file(kind: str, stores: dict[str, str]) -> None:
    arguments = [sys.executable, "-c", RACER, stores[kind]]
    racers = [
        subprocess.Popen([*arguments, name], cwd=ROOT, stdout=subprocess.PIPE, text=True, env=os.environ.copy())
        for name in "abc"
    ]
    assert sum(int(racer.communicate(timeout=120)[0]) for racer in racers) == 25
    for number in range(25):
        data = storage.read_bytes(f"{stores[kind]}/race/{number}")
        assert len(data) == 50_000
        assert len(set(data)) == 1


def test_another_process_s_write_is_visible(stores: dict[str, str]) -> None:
    folder = f"{stores['s3']}/seen"
    storage.write_bytes(f"{folder}/a", b"1")
    assert storage.list_files(folder) == [f"{folder}/a"]
    assert not storage.exists(f"{folder}/b")
    program = f"from magicid import storage; storage.write_bytes('{folder}/b', b'2')"
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)
    assert storage.exists(f"{folder}/b")
    assert storage.list_files(folder) == [f"{folder}/a", f"{folder}/b"]


@pytest.mark.usefixtures("stores")
def test_a_missing_bucket_is_named() -> None:
    with pytest.raises(StorageError, match="cannot write s3://no-such-bucket/run"):
        storage.check_writable("s3://no-such-bucket/run")


def test_a_create_that_fails_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(StorageError, match=r"No space left.*free some space or raise the quota"):
        storage.create_bytes(tmp_path / "lease", b"x")
    assert os.listdir(tmp_path) == []


def test_a_store_that_ignores_conditional_writes_is_detected(store: str, monkeypatch: pytest.MonkeyPatch) -> None:
    storage.check_creates_once(f"{store}/probe")
    assert storage.list_files(f"{store}/probe") == []
    if store.startswith(("s3:", "gs:")):
        fs, _ = storage.open_fs(store)  # fsspec caches it, so later calls get this instance
        plain = fs.pipe_file

        def ignoring(path: str, data: bytes, mode: str = "", **options: Any) -> Any:
            return plain(path, data, **options)

        monkeypatch.setattr(fs, "pipe_file", ignoring)
        with pytest.raises(StorageError, match=r"two drivers could take one run — use a storage with conditional"):
            storage.check_creates_once(f"{store}/probe")
        assert storage.list_files(f"{store}/probe") == []


def test_a_store_that_cannot_create_exclusively_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(StorageError, match="not known to create files exclusively"):
        storage.create_bytes("http://127.0.0.1:1/x", b"")

    def link(*_: str) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)
    with pytest.raises(StorageError, match="has no hard links"):
        storage.create_bytes(tmp_path / "lease", b"x")
    assert os.listdir(tmp_path) == []


def test_a_consent_writer_that_is_overtaken_takes_the_next_number(store: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run, create_bytes = f"{store}/consent-run", storage.create_bytes

    def overtaken(location: str, data: bytes) -> bool:
        monkeypatch.setattr(storage, "create_bytes", create_bytes)
        consent.grant(run, "ada", "form-1")
        return create_bytes(location, data)

    monkeypatch.setattr(storage, "create_bytes", overtaken)
    consent.withdraw(run, "ada")
    assert [(event.sequence, event.status) for event in consent.history(run)] == [(1, "granted"), (2, "withdrawn")]
    assert [list(permission.read(run, only=only).withdrawn) for only in (None, ["ada"])] == [["ada"]] * 2
    consent.grant(run, "ada", "form-2")
    permission.check(run, "ada")
