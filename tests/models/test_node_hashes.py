"""A node hashes a large file once, without writing to the model's folder."""

import hashlib
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from magicid import storage
from magicid.models.node_hashes import MIN_BYTES
from magicid.models.record import file_hashes

NAMES = ["a", "b", "c"]


@pytest.fixture
def hashed(tmp_path, monkeypatch):
    """Write a model to `tmp_path / "model"`, and return the growing list of the files that are hashed."""
    for name in NAMES:
        storage.write_bytes(tmp_path / "model" / name, name.encode() * MIN_BYTES)
    monkeypatch.setenv("MAGICID_MODEL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    names = []
    sha256_file = storage.sha256_file

    def slowly(file):
        names.append(file.name)
        time.sleep(0.02)
        return sha256_file(file)

    monkeypatch.setattr(storage, "sha256_file", slowly)
    return names


def expected(folder):
    return {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in folder.iterdir()}


def test_workers_that_start_together_hash_each_file_once(hashed, tmp_path):
    with ThreadPoolExecutor(8) as workers:
        results = list(workers.map(file_hashes, [tmp_path / "model"] * 8, [NAMES] * 8))
    assert results == [expected(tmp_path / "model")] * 8
    assert sorted(hashed) == NAMES


def test_a_change_that_keeps_the_size_and_modification_time_is_noticed(hashed, tmp_path):
    file = tmp_path / "model" / "b"
    file_hashes(file.parent, NAMES)
    before = file.stat()
    file.write_bytes(b"x" * MIN_BYTES)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert file_hashes(file.parent, NAMES) == expected(file.parent)
    assert hashed == [*NAMES, "b"]


@pytest.mark.parametrize(("unusable", "times"), [(["cache"], 1), (["cache", "tmp"], 2)])
def test_an_unusable_cache_costs_only_time(hashed, tmp_path, unusable, times):
    for name in unusable:
        (tmp_path / name).touch()
    for _ in range(2):
        assert file_hashes(tmp_path / "model", NAMES) == expected(tmp_path / "model")
    assert hashed == NAMES * times
