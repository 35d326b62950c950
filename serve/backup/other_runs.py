"""Finds the runs besides the restored one that may record later denials. Functions raise StorageError."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from magicid import storage
from magicid.errors import StorageError
from magicid.people.privacy import _linked_denials
from magicid.runs import _links
from magicid.runs.directory import Run
from magicid.storage._single_files import read_if_present
from serve.backup import files, same_run
from serve.backup.folders import Backup, Hashes

_REPEAT = "repeat the withdrawals, blocks, deletions and rejections that were made there since the backup"


def original_run(backup: Backup, run: Run, report: Callable[[str], None]) -> dict[str, Hashes]:
    """Return the run that was backed up as an entry of `denials.run_copies`, if it still exists in another place."""
    original = backup.index.get("run")
    if not original or _links.absolute(original) == _links.absolute(run.location):
        return {}
    try:
        is_there = bool(storage.list_names(original)) and not same_run.has_other_recipe(backup, Run(original))
    except StorageError as error:  # The loss of that storage may be the reason for this restore.
        report(f"warning {error.problem}: {_REPEAT}")
        return {}
    if not is_there:
        report(f"warning the backup's run is no longer at {original}: {_REPEAT}")
        return {}
    report(f"the denials in {original} are restored too, but not later ones: to move a run, use `magicid migrate`")
    return {original: None}


def restore_links(backup: Backup, run: Run, report: Callable[[str], None]) -> None:
    """Put back the run's lost links, and take the denials of its linked runs.

    At another location, the links stay unused until the operator says whether the run replaces the original one.
    """
    is_intact = files.is_valid(_links.FILE, read_if_present(run.path(_links.FILE)))
    if not is_intact and (saved := _links.read_stored(backup.run_location)):
        _links.write(replace(saved, role="standby") if _links.find_active(saved) else saved, run.location)
    try:
        _linked_denials.share_all(run.location)
    except StorageError as error:
        report(f"warning the denials of a linked run are not restored, and deletions stay pending: {error}")
