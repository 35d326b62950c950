"""Tests for single-file downloads: interruptions, hash mismatches and archives with directory paths."""

from __future__ import annotations

import hashlib
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from magicid.errors import BackboneError
from magicid.models.download import packs
from tests.hub_server import HubServer, hub_server


@pytest.fixture
def server(tmp_path: Path) -> Iterator[HubServer]:
    (tmp_path / "served").mkdir()
    with hub_server(tmp_path / "served") as started:
        yield started


def test_an_interrupted_download_resumes(server: HubServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packs, "_PAUSE_S", 0)
    data = bytes(range(256)) * 12_000  # 3 MB
    name = f"weights-{hashlib.sha256(data).hexdigest()[:8]}.pth"
    (server.root / name).write_bytes(data)
    assert packs.size(f"{server.url}/{name}") == len(data)
    server.truncate_at = 2_000_000
    packs.download(f"{server.url}/{name}", tmp_path / name)
    assert (tmp_path / name).read_bytes() == data
    (_, _, first), (_, _, second) = [request for request in server.requests if request[0] == "GET"]
    assert first is None
    assert second is not None
    assert 0 < int(second.removeprefix("bytes=").rstrip("-")) <= 2_000_000
    request_count = len(server.requests)
    packs.download(f"{server.url}/{name}", tmp_path / name)
    assert len(server.requests) == request_count, "a complete file must not be downloaded again"
    (tmp_path / name).write_bytes(data[:-9])  # Another program left a truncated file.
    packs.download(f"{server.url}/{name}", tmp_path / name)
    assert (tmp_path / name).read_bytes() == data


def test_a_file_with_the_wrong_hash_is_rejected(server: HubServer, tmp_path: Path) -> None:
    (server.root / "raft-00000000.pth").write_bytes(b"something else")
    with pytest.raises(BackboneError, match="does not match the SHA-256 in its name"):
        packs.download(f"{server.url}/raft-00000000.pth", tmp_path / "raft-00000000.pth")
    with pytest.raises(BackboneError, match=r"cannot fetch .*absent\.zip.*404"):
        packs.download(f"{server.url}/absent.zip", tmp_path / "absent.zip")
    assert [file.name for file in tmp_path.iterdir()] == ["served"]


def test_no_path_of_an_archive_leaves_the_folder(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "pack.zip", "w") as pack:
        for name in ("../../outside.onnx", "/absolute.onnx", "pack/pack/inside.onnx", "pack/notes.txt"):
            pack.writestr(name, name)
    folder = tmp_path / "a" / "b"
    folder.mkdir(parents=True)
    packs.unpack(tmp_path / "pack.zip", folder, ".onnx")
    assert sorted(file.name for file in folder.iterdir()) == ["absolute.onnx", "inside.onnx", "outside.onnx"]
    assert sorted(file.name for file in tmp_path.iterdir()) == ["a", "pack.zip"]
    (tmp_path / "cut.zip").write_bytes((tmp_path / "pack.zip").read_bytes()[:-30])
    with pytest.raises(BackboneError, match="is damaged"):
        packs.unpack(tmp_path / "cut.zip", folder, ".onnx")
