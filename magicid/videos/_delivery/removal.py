"""Removes a deleted person's videos and rows from the destinations that a run has recorded.

A destination is the output folder of a batch of videos, with a results table that has one row per request. It stores a
receipt with each video's people, name and hash. The hash also identifies renamed copies.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from magicid import storage
from magicid.errors import StorageError
from magicid.runs import _links, layout, lease
from magicid.runs._deletion_notes import note_old_versions
from magicid.runs.directory import Run
from magicid.runs.lock import hold_rewrite_lock
from magicid.storage import errors as storage_errors
from magicid.storage._flushing import flush_parent
from magicid.storage._old_versions import keeps_old_versions
from magicid.storage._single_files import read_if_present
from magicid.utils import ids
from magicid.utils._threads import in_parallel
from magicid.videos._delivery import edited_csv, records
from magicid.videos._delivery.destination import CSV, GALLERY, SUMMARIES, TABLE, Destination
from magicid.videos._delivery.inventory import Inventory, Video
from magicid.videos._delivery.results import VIDEOS, Row

logger = logging.getLogger(__name__)


@dataclass
class Findings:
    """What a deletion has done and left in the destinations, as whole locations.

    Attributes:
        removed: The files that were found and removed, and the rewritten ones with their number of removed rows.
        videos_not_found, batches_not_found: What a user has deleted or moved away.
        videos_changed: The files that have the name of a person's video, but other content. They are not removed.
        unreadable: The problem of each file that may show the person, but cannot be read. They are not removed.
        confirmed_gone: The missing videos and batches that the operator has declared to be gone.
        postponed: The records of the destinations that are unreachable, or where a job may still write.
    """

    removed: list[str] = field(default_factory=list)
    videos_not_found: list[str] = field(default_factory=list)
    batches_not_found: list[str] = field(default_factory=list)
    videos_changed: list[str] = field(default_factory=list)
    unreadable: dict[str, str] = field(default_factory=dict)
    confirmed_gone: list[str] = field(default_factory=list)
    postponed: list[records.Record] = field(default_factory=list)


def remove_person(run: str, identity_id: str, gone: Collection[str] = ()) -> Findings:
    """Clear each destination of a person who has a tombstone. A destination keeps its record until it is clear.

    Args:
        gone: The locations that the operator confirms to be gone. A destination also stands for its missing videos.

    Raises:
        StorageError: The run's records cannot be read.
    """
    findings = Findings()
    confirmed = {*map(_comparable, gone)}
    for record in records.read(run, identity_id):
        try:
            if _clear(record, identity_id, confirmed, findings):
                is_there = Destination(record.location).batch_id() is not None
                if is_there and keeps_old_versions(Destination(record.location).state.location):
                    note_old_versions(Run(run), identity_id, record.location)
                storage.remove(records.file_of(run, identity_id, record))
        except StorageError as error:
            logger.warning("A deletion could not clear %s: %s", record.location, error.problem)
            findings.postponed.append(record)
    return findings


def is_confirmed(location: str, gone: Collection[str]) -> bool:
    """Return whether a location is among those that the operator confirms to be gone, in any spelling."""
    return _comparable(location) in map(_comparable, gone)


def follow_move(run: str, identity_id: str, location: str) -> bool:
    """Point a person's record of a missing batch to its new location. Return False if it holds no batch of the run.

    Raises:
        StorageError: The run or one of the locations cannot be read, or the run cannot be written.
    """
    destination = Destination(records.absolute(location))
    batch = destination.batch_id()
    recorded = [record for record in records.read(run, identity_id) if record.batch == batch]
    is_recorded = bool(batch and recorded)  # A successor also has the records of the old run's batches.
    if batch is None or not (is_recorded or destination.run_location() in _links.locations_of(run)):
        return False
    missing = [record for record in recorded if Destination(record.location).batch_id() != batch]
    records.add(run, identity_id, destination.location, batch)
    # The batches of 0.6.0 have no id, so nothing shows which of them this one is. Their records need a confirmation.
    if batch and len(missing) == 1:
        storage.remove(records.file_of(run, identity_id, missing[0]))
    return True


def _clear(record: records.Record, identity_id: str, confirmed: Collection[str], findings: Findings) -> bool:
    """Remove a person from one batch, and return whether nothing of theirs can remain in it."""
    destination = Destination(record.location)
    is_all_confirmed = _comparable(record.location) in confirmed
    if destination.batch_id() != record.batch:
        (findings.confirmed_gone if is_all_confirmed else findings.batches_not_found).append(record.location)
        return is_all_confirmed
    job = lease.newest(destination.state)
    is_idle = job is None or not lease.may_still_write(job)
    unreadable: dict[str, str] = {}
    inventory = _inventory_of(destination, identity_id, unreadable)
    videos = [each for each in inventory.videos.values() if ids.key(identity_id) in map(ids.key, each.receipt.people)]
    owners = {path: video.receipt.key for video in videos for path in video.copies}

    def remove(video: Video) -> bool:
        receipt = video.receipt
        location = destination.path(receipt.path)
        for path in video.copies:
            if owners[path] == receipt.key:  # Two receipts may describe the same file.
                storage.remove(destination.path(path))
                findings.removed.append(destination.path(path))
        if not receipt.is_stored:
            storage.remove_partials(location)
        if video.changed_sha256:
            findings.videos_changed.append(location)
            return False
        if any(receipt.path == path or receipt.size in (None, inventory.sizes[path]) for path in inventory.unreadable):
            if video.copies and receipt.path not in inventory.unreadable:
                destination.note_removal(receipt)
            return False  # The receipt identifies the file once it can be read.
        if video.is_lost:
            if not is_all_confirmed and _comparable(location) not in confirmed:
                findings.videos_not_found.append(location)
                return False
            findings.confirmed_gone.append(location)
        if is_idle or receipt.is_stored:  # Otherwise a worker may be writing the video right now.
            destination.remove_receipt(receipt)
        return True

    are_gone = all(in_parallel(remove, videos))
    destination.remove_state_of(identity_id)
    findings.removed += _remove_rows(destination, identity_id, unreadable)
    findings.unreadable |= unreadable
    _remove_empty_folders(destination, inventory, [*owners, *(video.receipt.path for video in videos)])
    if not is_idle:
        findings.postponed.append(record)
    return are_gone and is_idle and not unreadable


def _inventory_of(destination: Destination, identity_id: str, unreadable: dict[str, str]) -> Inventory:
    """Find all copies of a person's videos, and add the files that may be theirs but cannot be read to `unreadable`.

    Others' receipts are read only to explain a file that looks changed or is unreadable.
    """
    receipts = destination.receipts(identity_id, unreadable)
    inventory = Inventory(destination, receipts, finds_copies=True)
    unknown = {video.changed_sha256 for video in inventory.videos.values() if video.changed_sha256}
    others = (
        [each for each in destination.receipts(unreadable={}) if each not in receipts]
        if unknown or inventory.unreadable
        else []
    )
    if explaining := [each for each in others if each.sha256 in unknown]:
        inventory = Inventory(destination, receipts + explaining, finds_copies=True, earlier=inventory)
    own_paths = {each.path for each in receipts}
    for each in others:
        if each.is_stored and each.path not in own_paths and each.size in (None, inventory.sizes.get(each.path)):
            inventory.unreadable.pop(each.path, None)
    unreadable |= {destination.path(path): problem for path, problem in inventory.unreadable.items()}
    return inventory


def _remove_rows(destination: Destination, identity_id: str, unreadable: dict[str, str]) -> list[str]:
    """Remove a person from the tables and the gallery, and return a line for each changed file."""
    table = destination.path(TABLE)
    with hold_rewrite_lock(destination.state):
        for name in SUMMARIES:
            storage.remove_partials(destination.path(name))
        present = [file for file in map(destination.path, (GALLERY, TABLE)) if storage.exists(file)]
        rows = _read_or_note(storage.read_table, table, unreadable) if table in present else None
        theirs = [row for row in rows or () if ids.key(identity_id) in layout.people_of(row["people"])]
        changes, is_csv_done = _filter_csv(destination, identity_id, theirs, unreadable)
        if rows is None:  # The others cannot be rebuilt without the table.
            names = [
                name
                for name in ([GALLERY] if is_csv_done else [GALLERY, CSV])
                if storage.exists(destination.path(name))
            ]
            destination.remove_summaries(names)
            return changes + [destination.path(name) for name in names]
        if not theirs:
            return changes
        kept = [row for row in rows if ids.key(identity_id) not in layout.people_of(row["people"])]
        destination.write_results(kept, adds_rows=False, keeps_csv=is_csv_done)
    if not is_csv_done:
        changes.append(f"{destination.path(CSV)}: {len(theirs)} rows, and all edits, because its columns were changed")
    return changes + [f"{file}: {len(theirs)} rows" for file in present]


def _filter_csv(
    destination: Destination, identity_id: str, their_rows: Sequence[Row], unreadable: dict[str, str]
) -> tuple[list[str], bool]:
    """Remove a person's rows from the CSV file. Return a line if it changed, and False if it must be replaced."""
    file = destination.path(CSV)
    content = _read_or_note(read_if_present, file, unreadable)
    if content is None:
        return [], True
    if (filtered := edited_csv.without_person(content, identity_id, their_rows)) is None:
        return [], False
    content, count = filtered
    if count:
        storage.write_bytes(file, content)
    return [f"{file}: {count} rows"] if count else [], True


def _read_or_note[T](read: Callable[[str], T], file: str, unreadable: dict[str, str]) -> T | None:
    try:
        return read(file)
    except StorageError as error:
        if storage_errors.transient(error):
            raise
        unreadable[file] = error.problem
        return None


def _remove_empty_folders(destination: Destination, inventory: Inventory, paths: Iterable[str]) -> None:
    """Remove the empty folders above these files, because a folder may be named after the person."""
    folders = {str(folder) for path in paths for folder in PurePosixPath(path).parents} - {".", VIDEOS}
    for folder in sorted(folders, reverse=True):
        location = destination.path(folder)
        if "://" not in location:
            with suppress(OSError):  # It is not empty.
                os.rmdir(location)
                flush_parent(location)
        elif f"{folder}/" in inventory.sizes and not storage.list_names(location):  # A bucket's console made it.
            storage.remove(location)


def _comparable(location: str) -> str:
    """Return one spelling of a location. Unlike `records.absolute`, this keeps a `#` in an object's name."""
    return location.rstrip("/") if "://" in location.removeprefix("file://") else records.absolute(location)
