"""Refuses to restore into a run that is not the backup's, where the backup's deletions would remove other people.

A run has no id, so it is recognised by its location and by its people's files.
"""

from __future__ import annotations

import json

from magicid import storage
from magicid.errors import StorageError
from magicid.runs.directory import Run
from magicid.storage import join, public_name
from magicid.storage._single_files import read_if_present
from serve.backup import files
from serve.backup.folders import Backup
from serve.backup.people import PERSONAL_FOLDERS

_ACTION = "set `adapters` to the run that was backed up, or to an empty folder"


def check(backup: Backup, run: Run, is_confirmed: bool) -> None:
    """Raise StorageError if the run is not the backup's run, or may not be.

    Args:
        is_confirmed: Whether the operator has said that it is. The recipe and the base model must still match.
    """
    name = public_name(run.location)
    if has_other_recipe(backup, run):
        raise StorageError(f"{name} has another recipe or base model than the run in the backup", _ACTION)
    if not is_confirmed and backup.index.get("run") != name and _has_other_people(backup, run):
        problem = f"{name} has other photos or adapters than the backup of {backup.index.get('run', 'this run')}"
        raise StorageError(problem, f"{_ACTION}; if it is that run, for example after a move, add --same-run")


def has_other_recipe(backup: Backup, run: Run) -> bool:
    """Return whether the run was started with another recipe or base model than the backup's. Raises StorageError."""
    markers = [read_if_present(join(each, "run.json")) for each in (run.location, backup.run_location)]
    valid = [json.loads(data) for data in markers if data and files.is_valid("run.json", data)]
    return len({(marker.get("base_sha256"), marker.get("recipe_sha256")) for marker in valid}) > 1


def _has_other_people(backup: Backup, run: Run) -> bool:
    stored = _personal_files(run.location)
    backed_up = _personal_files(backup.run_location)
    if backup.index:  # A new location, and one to which a restore was interrupted, has only files of the backup.
        recorded = backup.index["files"].items()  # The listing has only a note in place of shared weights.
        return not stored <= backed_up | {(name.partition("/")[2], entry["size"]) for name, entry in recorded}
    return bool(stored and backed_up) and stored.isdisjoint(backed_up)  # An earlier version's backup names no run.


def _personal_files(location: str) -> set[tuple[str, int]]:
    """Return the path and the size of each photo and adapter file in a run or in its copy."""
    return {
        (f"{folder}/{name}", size)
        for folder in PERSONAL_FOLDERS
        for name, size in storage.file_sizes(join(location, folder)).items()
        if not name.endswith(".partial")
    }
