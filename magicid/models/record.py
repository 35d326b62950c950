"""The metadata file in a downloaded model's folder, which records the model's origin and each file's SHA-256."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from magicid import storage
from magicid.errors import StorageError
from magicid.models import node_hashes

RECORD = "magicid-source.json"


def file_hashes(folder: Path, names: Iterable[str]) -> dict[str, str]:
    """Return the SHA-256 of the named files in a folder.

    If the folder has a metadata file, hashes are cached there and recomputed when a file's size or mtime changes.
    `node_hashes` provides the others, so a node also reads a copied or read-only folder only once.
    """
    record: dict[str, Any] = storage.read_json(folder / RECORD) if (folder / RECORD).is_file() else {}
    status = {name: (folder / name).stat() for name in names}
    states = {name: f"{stat.st_size} {stat.st_mtime_ns}" for name, stat in status.items()}
    cached_hashes, cached_states = record.get("sha256", {}), record.get("states", {})
    # The files of a copied folder have new modification times, so they are hashed again.
    stale = [name for name, state in states.items() if name not in cached_hashes or cached_states.get(name) != state]
    hashes = {name: cached_hashes[name] for name in states if name not in stale}
    by_file = node_hashes.sha256_files([folder / name for name in stale])
    hashes |= {name: by_file[folder / name] for name in stale}
    if record and stale:
        with suppress(StorageError):  # The folder may be read-only.
            storage.write_json(
                folder / RECORD,
                {**record, "sha256": {**cached_hashes, **hashes}, "states": {**cached_states, **states}},
            )
    return hashes
