"""The final GPU time of enrolled people who were deleted while a job was running.

    charges/<sha256 of the id>.json    {"device_seconds": ...}

A deletion removes the person's ledger record at once, but their workers stop a little later. The driver then stores the
total here. The endpoint charges the tenant for the part that it has not seen, and removes the file.
"""

from __future__ import annotations

from contextlib import suppress

from magicid import storage
from magicid.errors import StorageError
from magicid.runs.directory import Run
from magicid.runs.tombstones import tombstone

FOLDER = "charges"


def put(run: Run, identity_id: str, device_seconds: float) -> None:
    """Store the device-seconds of all of a deleted person's trainings. Raises StorageError."""
    storage.write_json(_file(run, tombstone(identity_id)), {"device_seconds": device_seconds})


def pending(run: Run) -> dict[str, float]:
    """Return the stored device-seconds by id hash. A file that cannot be read is left for a later call.

    Raises:
        StorageError: The files cannot be listed.
    """
    totals = {}
    for file in storage.list_files(run.path(FOLDER), ".json"):
        with suppress(StorageError):
            totals[file.rpartition("/")[2].removesuffix(".json")] = float(storage.read_json(file)["device_seconds"])
    return totals


def remove(run: Run, id_hash: str) -> None:
    """Remove a total that has been charged. Raises StorageError."""
    storage.remove(_file(run, id_hash))


def _file(run: Run, id_hash: str) -> str:
    return run.path(FOLDER, f"{id_hash}.json")
