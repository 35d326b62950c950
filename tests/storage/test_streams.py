"""Copies and hashes in blocks, on every kind of store. The blocks are as small as S3 allows."""

from __future__ import annotations

import gc
import random
import tracemalloc
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from magicid import storage
from magicid.errors import StorageError
from magicid.storage import _streams, files
from magicid.storage._streams import Digest, HashMismatchError, copy_file, hash_file
from tests.object_store import BUCKET, MINIO, MOTO, gcs_bucket, s3_bucket

pytestmark = pytest.mark.process_timing

BLOCK = 5 << 20
LARGE = random.Random(0).randbytes(BLOCK + 1000)
SERVERS = [MINIO, pytest.param("gs", marks=pytest.mark.slow), MOTO]


@pytest.fixture(scope="module", params=[*SERVERS, "file", "memory"])
def bucket(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("streams")
    if request.param in ("file", "memory"):
        yield f"{request.param}://{folder}"
        storage.remove(f"{request.param}://{folder}")
        return
    with gcs_bucket() if request.param == "gs" else s3_bucket(folder / "log", request.param) as url:
        yield url


@pytest.fixture
def store(bucket: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(_streams, "_BLOCK_BYTES", BLOCK)
    monkeypatch.setattr(storage.connection, "_PAUSE_S", 0.001)
    return f"{bucket}/{tmp_path.name}"


def digest(data: bytes) -> Digest:
    return Digest(len(data), storage.sha256_bytes(data))


@pytest.mark.parametrize("size", [0, 10, len(LARGE)])
def test_a_copy_equals_its_source(store: str, size: int) -> None:
    data = LARGE[:size]
    storage.write_bytes(f"{store}/source", data)
    assert copy_file(f"{store}/source", f"{store}/new/target", digest(data).sha256) == digest(data)
    assert storage.read_bytes(f"{store}/new/target") == data
    assert hash_file(f"{store}/new/target") == digest(data)
    assert storage.list_relative(store) == ["new/target", "source"]


@pytest.mark.process_timing
def test_a_large_file_is_copied_from_a_web_server_that_ignores_ranges(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(_streams, "_BLOCK_BYTES", BLOCK)
    (tmp_path / "source").write_bytes(LARGE)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        copied = copy_file(f"http://127.0.0.1:{server.server_port}/source", f"{tmp_path}/target")
        server.shutdown()
    assert copied == digest((tmp_path / "target").read_bytes()) == digest(LARGE)


def test_a_missing_source_leaves_the_target(store: str) -> None:
    storage.write_bytes(f"{store}/target", b"old")
    assert copy_file(f"{store}/missing", f"{store}/target") is None
    assert hash_file(f"{store}/missing") is None
    assert storage.read_bytes(f"{store}/target") == b"old"


@pytest.mark.parametrize("size", [10, len(LARGE)])
def test_a_source_with_another_hash_leaves_the_target(store: str, size: int) -> None:
    storage.write_bytes(f"{store}/source", LARGE[:size])
    storage.write_bytes(f"{store}/target", b"old")
    with pytest.raises(HashMismatchError, match="source is damaged"):
        copy_file(f"{store}/source", f"{store}/target", digest(b"old").sha256)
    gc.collect()
    assert storage.file_sizes(store) == {"source": size, "target": 3}
    if store.startswith("s3"):
        assert "Uploads" not in storage.open_fs(store)[0].call_s3("list_multipart_uploads", Bucket=BUCKET)


@pytest.mark.parametrize("bucket", [*SERVERS, "memory"], indirect=True)  # A local file is read through one handle.
@pytest.mark.parametrize("later", [None, LARGE[::-1] + b"longer", LARGE[1:BLOCK]], ids=["removed", "longer", "shorter"])
def test_a_source_that_changes_between_blocks_is_never_mixed(
    store: str, later: bytes | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = f"{store}/source"
    storage.write_bytes(source, LARGE)
    read_range = files.read_range

    def change_before_second_block(location: str, start: int, end: int) -> bytes:
        if start:
            monkeypatch.setattr(files, "read_range", read_range)
            storage.write_bytes(source, later) if later else storage.remove(source)
        return read_range(location, start, end)

    monkeypatch.setattr(files, "read_range", change_before_second_block)
    assert copy_file(source, f"{store}/target") == (later and digest(later))
    assert hash_file(f"{store}/target") == (later and digest(later))


def test_an_expired_lock_stops_a_large_copy(store: str) -> None:
    def expired() -> None:
        raise StorageError("the lock has expired", "start again")

    storage.write_bytes(f"{store}/source", LARGE)
    with storage.guarding_writes(expired), pytest.raises(StorageError, match="has expired"):
        copy_file(f"{store}/source", f"{store}/target")
    assert storage.list_relative(store) == ["source"]


@pytest.mark.parametrize("bucket", [*SERVERS, "file"], indirect=True)
def test_memory_does_not_grow_with_the_file(store: str, tmp_path: Path) -> None:
    with (tmp_path / "source").open("wb") as file:
        file.truncate(10 * BLOCK)
    storage.exists(store)  # A new client needs memory too.
    tracemalloc.start()
    try:
        copied = copy_file(str(tmp_path / "source"), f"{store}/target")
        assert copy_file(f"{store}/target", str(tmp_path / "back")) == copied == hash_file(f"{store}/target")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 6 * BLOCK
