"""Reads a tombstone by the hash of the deleted person's id, which is the name of its file."""

from __future__ import annotations

from typing import Any

from magicid import storage
from magicid.errors import StorageError

TOMBSTONES = "erased"


def read_by_hash(run: str, person: str) -> dict[str, Any]:
    try:
        return dict(storage.read_json(storage.join(run, TOMBSTONES, f"{person}.json")))
    except StorageError as error:
        if storage.is_missing(error):
            return {}
        raise
