"""Removes a deleted person's videos and rows from the destinations that a run has recorded."""

from __future__ import annotations

import logging

from magicid import ids, storage
from magicid._delivery import records
from magicid._delivery.destination import RUN_FILE, SUMMARIES, TABLE, Destination
from magicid._delivery.results import VIDEOS
from magicid.errors import StorageError
from magicid.runs import layout, lease
from magicid.runs.lock import rewriting

logger = logging.getLogger(__name__)


def remove_person(run: str, identity_id: str) -> list[str]:
    """Clear each destination of a person who has a tombstone, and return the removed or rewritten files.

    A destination keeps its record if it cannot be reached, or if a job may still write there.

    Raises:
        StorageError: The run's records cannot be read.
    """
    removed = []
    for location in records.destinations_of(run, identity_id):
        destination = Destination(location)
        try:
            # A folder of another machine, or one that was moved, would otherwise look as if it held nothing.
            storage.file_size(destination.state.path(RUN_FILE))
            job = lease.newest(destination.state)
            is_idle = job is None or not lease.may_still_write(job)
            removed += [destination.path(VIDEOS, each.file) for each in destination.remove_videos_of(identity_id)]
            removed += _remove_rows(destination, identity_id)
            if is_idle:
                storage.remove(records.file_of(run, identity_id, location))
        except StorageError as error:
            logger.warning("A deletion could not clear %s: %s", location, error.problem)
    return removed


def _remove_rows(destination: Destination, identity_id: str) -> list[str]:
    with rewriting(destination.state):
        storage.remove_partials(destination.path(TABLE))
        if not storage.exists(destination.path(TABLE)):  # The others cannot be rebuilt without the table.
            destination.remove_summaries()
            return []
        rows = storage.read_table(destination.path(TABLE))
        kept = [row for row in rows if ids.key(identity_id) not in layout.people_of(row["people"])]
        if len(kept) == len(rows):
            return []
        destination.write_results(kept)
    return [destination.path(name) for name in SUMMARIES]
