"""Tests for the file hashes that are cached in a model's folder."""

from __future__ import annotations

from pathlib import Path

import pytest

from magicid import storage
from magicid.models.locations import folder_sha256
from magicid.models.record import RECORD


def test_a_file_is_read_again_only_when_it_has_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("transformer/model.safetensors", "vae/model.safetensors"):
        storage.write_bytes(tmp_path / name, name.encode())
    read = []
    sha256_file = storage.sha256_file
    monkeypatch.setattr(storage, "sha256_file", lambda file: read.append(file.parent.name) or sha256_file(file))

    def hashed() -> tuple[str, list[str]]:
        read.clear()
        return folder_sha256(tmp_path, ("transformer", "vae")), sorted(read)

    first, _ = hashed()
    assert hashed() == (first, ["transformer", "vae"])
    assert not (tmp_path / RECORD).exists(), "folders that magicid did not download stay unchanged"
    names = ("transformer/model.safetensors", "vae/model.safetensors")
    storage.write_json(tmp_path / RECORD, {"origin": "studio/video", "sha256": dict.fromkeys(names, "of other files")})
    assert hashed() == (first, ["transformer", "vae"])
    assert hashed() == (first, [])
    storage.write_bytes(tmp_path / names[1], names[1].upper().encode())  # The size is unchanged.
    second, files = hashed()
    assert (second != first, files) == (True, ["vae"])
    assert hashed() == (second, [])
    assert storage.read_json(tmp_path / RECORD)["origin"] == "studio/video"
    full_hash = folder_sha256(tmp_path)
    storage.write_json(tmp_path / RECORD, {"origin": "elsewhere"})
    assert folder_sha256(tmp_path) == full_hash, "the metadata file does not affect the hash"
