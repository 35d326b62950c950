"""Tombstones are files that mark people as deleted from a run.

Each is stored as `erased/<sha256 of the id>.json` and holds hashes of the person's data, but not their id. The deletion
code writes tombstones. Other code should ask `magicid.people.privacy.permission` instead of reading them.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any

from magicid import storage
from magicid.runs._tombstone_files import TOMBSTONES, read_by_hash
from magicid.storage._single_files import read_if_present
from magicid.utils import ids


def id_hash(identity_id: str) -> str:
    """Return the SHA-256 of a person's lower-cased id, which names the file that marks them as deleted."""
    return storage.sha256_bytes(ids.key(identity_id).encode())


def read(run: str, identity_id: str) -> dict[str, Any]:
    """Return the contents of a person's tombstone (deletion marker), or {} if they were not deleted.

    Repeating a deletion needs this information. Besides the time of deletion, the keys are:
        made: hashes of the data that was derived from the person's photos.
        photos: the SHA-256 of each original photo.
        pushed_to: the locations that the person's adapters were copied to.
        old_versions_in: the destinations of batches whose buckets keep old versions of the removed files.

    Raises:
        StorageError: the tombstone cannot be read.
    """
    return read_by_hash(run, id_hash(identity_id))


def create(run: str, identity_id: str) -> None:
    """Mark a person as deleted. An existing tombstone is left as it is. Raises StorageError."""
    storage.create_bytes(_file(run, identity_id), json.dumps({"erased": _now()}).encode())


def update(run: str, identity_id: str, **found: Iterable[str]) -> None:
    """Create a person's tombstone (deletion marker), or add to an existing one. Raises StorageError.

    Each keyword argument names a list in the tombstone, such as `photos`, and gives the values to add to it.
    """
    stored = read(run, identity_id)
    updated = {"erased": _now(), **stored}
    updated |= {name: sorted({*stored.get(name, []), *values}) for name, values in found.items()}
    updated = {name: value for name, value in updated.items() if value}
    if updated != stored:
        storage.write_json(_file(run, identity_id), updated)


def exists(run: str, identity_id: str) -> bool:
    """Return whether a person has a tombstone, which means that they were deleted from the run. Raises StorageError."""
    return read_if_present(_file(run, identity_id)) is not None


def deleted_id_hashes(run: str) -> set[str]:
    """Return the id hashes of all people who were deleted from a run. Raises StorageError."""
    names, _ = storage.list_folder(storage.join(run, TOMBSTONES))
    return {name.removesuffix(".json") for name in names if name.endswith(".json")}


def _file(run: str, identity_id: str) -> str:
    return storage.join(run, TOMBSTONES, f"{id_hash(identity_id)}.json")


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
