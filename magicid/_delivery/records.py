"""A run's records of the destinations that may hold a person's videos or rows.

    destinations/<sha256 of the id>/<sha256 of the location>.json    {"location": ...}

A job writes the record before anything else. A deletion removes it last, so the records that a deleted person still has
name the destinations that the deletion has not cleared.
"""

from __future__ import annotations

from magicid import storage
from magicid.errors import StorageError
from magicid.people.blocks import id_hash

FOLDER = "destinations"


def add(run: str, identity_id: str, location: str) -> None:
    """Record a destination. `location` is absolute and holds no credentials. Raises StorageError."""
    storage.write_json(file_of(run, identity_id, location), {"location": location})


def destinations_of(run: str, identity_id: str) -> list[str]:
    """Return the sorted locations of a person's destinations. Raises StorageError."""
    locations = []
    for file in storage.list_files(storage.join(run, FOLDER, id_hash(identity_id)), ".json"):
        try:
            locations.append(str(storage.read_json(file)["location"]))
        except StorageError as error:
            if not storage.is_missing(error):  # Otherwise another process has just cleared that destination.
                raise
    return sorted(locations)


def file_of(run: str, identity_id: str, location: str) -> str:
    """Return the location of one record."""
    return storage.join(run, FOLDER, id_hash(identity_id), f"{storage.sha256_bytes(location.encode())}.json")
