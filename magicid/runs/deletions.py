"""Stored requests to delete a person. A deletion is pending for as long as its request exists.

    deleting/<sha256 of the id>.json    {"identity_id": ...}

`magicid.operations.deletion.sweep` removes the data, and completes the request when nothing is left and no job can
still write for the person. The tombstone outlives the request, but it does not hold the id that a sweep needs.
"""

from __future__ import annotations

import json

from magicid import storage
from magicid.errors import StorageError
from magicid.runs import _links, tombstones
from magicid.runs.directory import Run

FOLDER = "deleting"


def request(run: Run, identity_id: str) -> bool:
    """Store the request and the tombstone, which denies the person from now on.

    Returns:
        False if the deletion was already pending.

    Raises:
        StorageError: The run cannot be written.
    """
    is_new = storage.create_bytes(_file(run, identity_id), json.dumps({"identity_id": identity_id}).encode())
    deny(run, identity_id)
    return is_new


def deny(run: Run, identity_id: str) -> None:
    """Write only the tombstone, for a caller that has stored a request of its own. Raises StorageError."""
    tombstones.create(run.location, identity_id)


def is_pending(run: Run, identity_id: str) -> bool:
    """Return whether the person's deletion is unfinished in the run or in a linked one. Raises StorageError."""

    def has_request(location: str) -> bool:
        return storage.exists(_file(Run(location), identity_id))

    return has_request(run.location) or any(_links.for_others(run.location, has_request))


def pending(run: Run) -> list[str]:
    """Return the ids of the people whose deletion is pending. Raises StorageError."""
    identity_ids = []
    for file in storage.list_files(run.path(FOLDER), ".json"):
        try:
            identity_ids.append(str(storage.read_json(file)["identity_id"]))
        except StorageError as error:
            if not storage.is_missing(error):  # Otherwise another process has just completed it.
                raise
    return identity_ids


def complete(run: Run, identity_id: str) -> None:
    """Remove the request, which is the last file that names the person. Raises StorageError."""
    storage.remove_partials(_file(run, identity_id))
    storage.remove(_file(run, identity_id))


def _file(run: Run, identity_id: str) -> str:
    return run.path(FOLDER, f"{tombstones.id_hash(identity_id)}.json")
