"""Tracks what can outlast a deletion: old object versions in a bucket, and copies in the linked runs of a migration."""

from __future__ import annotations

from collections.abc import Callable

from magicid.runs import _links, lease, tombstones
from magicid.runs._tombstone_files import read_by_hash
from magicid.runs.deletions import pending
from magicid.runs.directory import Run


def pending_with_linked(run: Run) -> list[str]:
    """Return the ids of the people for whom `is_pending` is true. Raises StorageError."""
    return sorted(
        {name for location in (run.location, *_links.others(run.location)) for name in pending(Run(location))}
    )


def watch_migration(run: Run) -> Callable[[], bool]:
    """Return a function that says whether a migration may have copied into the run since now. Raises StorageError.

    If so, a removal must be repeated, because the migration may have read its file before the removal.
    """
    fence = lease.newest_fence(run, _links.FOLDER)
    newest = lease.newest(run, _links.FOLDER) if fence else None
    was_copying = newest is not None and lease.may_still_write(newest)
    return lambda: was_copying or fence != lease.newest_fence(run, _links.FOLDER)


def note_old_versions(run: Run, identity_id: str, destination: str) -> None:
    """Record that a cleared destination's bucket keeps old versions of the person's files. Raises StorageError."""
    tombstones.update(run.location, identity_id, old_versions_in=[destination])


def destinations_with_old_versions(run: Run, identity_id: str) -> list[str]:
    """Return the destinations that `note_old_versions` has recorded. Raises StorageError."""
    return old_versions_by_hash(run, tombstones.id_hash(identity_id))


def old_versions_by_hash(run: Run, id_hash: str) -> list[str]:
    return list(read_by_hash(run.location, id_hash).get("old_versions_in", []))
