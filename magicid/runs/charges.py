"""The GPU time of enrolled people who were deleted while a job was running.

    charges/<sha256 of the id>-<device-milliseconds>.json    {"device_seconds": ...}

A deletion removes the person's ledger record at once, but their workers stop a little later. The driver stores the
total here at both times. The endpoint charges the tenant for the part that it has not seen, and removes the file. Each
total has its own file, so that this removal cannot take a later total with it.
"""

from __future__ import annotations

from contextlib import suppress

from magicid import storage
from magicid.errors import StorageError
from magicid.runs import tombstones
from magicid.runs.directory import Run

FOLDER = "charges"


def put(run: Run, identity_id: str, device_seconds: float) -> None:
    """Store the device-seconds of all of a deleted person's trainings. Raises StorageError."""
    storage.write_json(_file(run, tombstones.id_hash(identity_id), device_seconds), {"device_seconds": device_seconds})


def pending(run: Run) -> list[tuple[str, float]]:
    """Return (id hash, device-seconds) for each total. A file that cannot be read is left for a later call.

    Raises:
        StorageError: The files cannot be listed.
    """
    totals = []
    for file in storage.list_files(run.path(FOLDER), ".json"):
        with suppress(StorageError):
            id_hash = file.rpartition("/")[2].partition("-")[0]
            totals.append((id_hash, float(storage.read_json(file)["device_seconds"])))
    return totals


def remove(run: Run, id_hash: str, device_seconds: float) -> None:
    """Remove a total that has been charged. Raises StorageError."""
    storage.remove(_file(run, id_hash, device_seconds))


def _file(run: Run, id_hash: str, device_seconds: float) -> str:
    return run.path(FOLDER, f"{id_hash}-{round(device_seconds * 1000)}.json")
