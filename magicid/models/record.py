"""The metadata file in a downloaded model's folder, which records the model's origin and each file's SHA-256."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from magicid import storage
from magicid.errors import StorageError
from magicid.models import node_hashes
from magicid.models.download import hash_record

RECORD = "magicid-source.json"


def start_record(folder: Path) -> bool:
    """Give a user's own download a metadata file for `file_hashes` to fill. Return whether the folder now has one."""
    if not (folder / RECORD).is_file():
        with suppress(StorageError):  # The folder may be read-only.
            storage.write_json(folder / RECORD, {"origin": "", "revision": "", "licence": ""})
    return (folder / RECORD).is_file()


def file_hashes(folder: Path, names: Iterable[str]) -> dict[str, str]:
    """Return the SHA-256 of the named files in a folder.

    If the folder has a metadata file, hashes are cached there and recomputed when a file's size or mtime changes.
    A copy from an object store brings its hashes (`hash_record`). A node reads any other file once (`node_hashes`).
    """
    record: dict[str, Any] = storage.read_json(folder / RECORD) if (folder / RECORD).is_file() else {}
    status = {name: (folder / name).stat() for name in names}
    states = {name: f"{stat.st_size} {stat.st_mtime_ns}" for name, stat in status.items()}
    cached_hashes = record.get("sha256", {})
    cached_states = record.get("states", {})
    stale = [name for name, state in states.items() if name not in cached_hashes or cached_states.get(name) != state]
    hashes = {name: cached_hashes[name] for name in states if name not in stale}
    uploaded = hash_record.read(folder / hash_record.HASHES)
    hashes |= {name: uploaded[key] for name in stale if (key := hash_record.local_key_of(folder, name)) in uploaded}
    hashes |= node_hashes.of_files(folder, [name for name in stale if name not in hashes])
    if record and stale:
        with suppress(StorageError):  # The folder may be read-only.
            storage.write_json(
                folder / RECORD,
                {**record, "sha256": {**cached_hashes, **hashes}, "states": {**cached_states, **states}},
            )
    return hashes
