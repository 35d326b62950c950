"""Keeps withdrawals, blocks and deletions in force across a restore.

They come from three places: the run, all backups in the folder, and the database that the restore replaces. That
database may be the only record of what happened between the last backup and the loss of the run.

These *denials* are files in the run directory. Withdrawals of consent and the operator's bans (blocks) are numbered
events for each person. A tombstone marks a deleted person under a hash of their id, and a take-down marks a deleted
photo or video.
"""

from __future__ import annotations

import json
import math
import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime

from magicid import adapters, storage
from magicid.errors import StorageError
from magicid.people.lists.consent import GRANTED, WITHDRAWN
from magicid.people.privacy import _event_conflicts, blocks, consent, permission, taken_down
from magicid.runs import deletions, tombstones
from magicid.runs.directory import Run
from magicid.runs.tombstones import TOMBSTONES, id_hash
from magicid.storage import errors as storage_errors
from magicid.storage import join, public_name
from magicid.storage._single_files import read_if_present
from serve.backup import deleted_people_archive, files, folders, take_down_archive
from serve.backup.folders import Backup, Hashes
from serve.records.audit import AuditEntry
from serve.records.enrolment_rows import Enrolment
from serve.records.enrolments import DELETED

FOLDERS = (permission.FOLDER, TOMBSTONES)
"""The folders of a run that record which people may be used."""
_BLOCKS = f"{permission.FOLDER}/blocks/"
_EVENT = re.compile(rf"{permission.FOLDER}/(?:events|blocks)/[^/]+/(\d+)\.json")
_REFERENCE = "repeated after a restore"
_SKEW_S = 60.0  # Times of different machines are compared with this margin.

# The copies of one file: each location, with its SHA-256 if that was recorded, or with the content for an archive.
_Copies = dict[str, str | bytes | None]


def deleted_id_hashes(run_location: str) -> set[str]:
    """Return the id hashes of the people who have a tombstone in a run or its copy. Raises StorageError."""
    archived = (uri for uri in deleted_people_archive.unpack(run_location) if posixpath.dirname(uri) == TOMBSTONES)
    return tombstones.deleted_id_hashes(run_location) | {
        posixpath.basename(uri).removesuffix(".json") for uri in archived
    }


def run_copies(backup: Backup, report: Callable[[str], None]) -> dict[str, Hashes]:
    """Return the copies of the run in and beside a backup by location, newest first.

    Args:
        report: Receives a warning for each older backup that is skipped because it is unreadable, as in an archive.

    Raises:
        StorageError: The storage is unavailable, or a later backup, which may record later denials, is unreadable.
    """
    folder = posixpath.dirname(backup.location)
    copies = Backup(join(folder, folders.SHARED)).copies_of_run(backup)
    own = backup.copies_of_run(backup)
    known = _sources(own, permission.FOLDER).keys() | _sources(own, taken_down.FOLDER).keys()
    is_older = False
    for other in folders.subfolders(folder):
        try:
            found = other.copies_of_run(backup) if other.is_backup else {}
            if is_older:
                _check_readable(found, known)
            copies |= found
        except StorageError as error:
            if storage_errors.transient(error):
                raise
            if not is_older:
                action = "make it readable, or move it out of the folder and repeat its withdrawals and deletions"
                raise StorageError(f"the later backup {other.name} is unreadable: {error.problem}", action) from error
            report(f"warning the older backup {other.name} is skipped: {error.problem}")
        is_older |= other.name == backup.name
    return copies | own


def _check_readable(copies: Mapping[str, Hashes], known: Collection[str]) -> None:
    """Raise StorageError unless the denials of these copies can be read. The `known` files are not needed from them."""
    for copy in copies:
        read_if_present(join(copy, take_down_archive.NAME))
    for folder in (*FOLDERS, taken_down.FOLDER):
        needed = {file for name, found in _sources(copies, folder).items() if name not in known for file in found}
        files.for_each(storage.read_bytes, needed)


def _sources(copies: Mapping[str, Hashes], folder: str) -> dict[str, _Copies]:
    """Return the copies of each file in a folder of the run, by the file's path in the run."""
    sources: dict[str, _Copies] = defaultdict(dict)
    for copy, hashes in copies.items():
        for path, data in deleted_people_archive.unpack(copy, hashes).items() if folder in FOLDERS else ():
            if path.startswith(f"{folder}/"):
                sources[path][join(copy, deleted_people_archive.NAME)] = data
        for name in storage.list_relative(join(copy, folder)):
            path = f"{folder}/{name}"
            if not name.endswith(".partial") and (hashes is None or path in hashes):
                sources[path][join(copy, path)] = None if hashes is None else hashes[path]
    return sources


def _read_unchanged(copies: _Copies) -> Iterator[bytes]:
    """Yield the content of each copy, except of those that have changed since they were backed up."""
    for location, recorded in copies.items():
        data = recorded if isinstance(recorded, bytes) else storage.read_bytes(location)
        if not isinstance(recorded, str) or recorded == storage.sha256_bytes(data):
            yield data


def _read_best(name: str, copies: _Copies) -> bytes:
    """Return the first valid copy of a file. If none is valid, return the last, because even that denies a person."""
    data = None
    for data in _read_unchanged(copies):
        if files.is_valid(name, data):
            break
    if data is None:
        action = "move that backup out of the folder, restore another one, and repeat later withdrawals and blocks"
        raise StorageError(f"{public_name(next(iter(copies)))} is damaged and has no other copy", action)
    return data


def restore_consent(run: str, copies: Mapping[str, Hashes]) -> None:
    """Merge the consent events and blocks of all copies of the run into the run. Raises StorageError."""
    sources = _sources(copies, permission.FOLDER)
    by_folder: dict[str, dict[str, _Copies]] = defaultdict(dict)
    for name, found in sources.items():
        if _EVENT.fullmatch(name):
            by_folder[posixpath.dirname(name)][name] = found
    files.for_each(lambda folder: _merge_events(run, folder, by_folder[folder]), by_folder)

    def restore(name: str) -> None:
        if not files.is_valid(name, read_if_present(join(run, name))):
            storage.write_bytes(join(run, name), _read_best(name, sources[name]))

    files.for_each(restore, sources)  # These are the tables, and the events of which no copy is intact.


def _merge_events(run: str, folder: str, sources: Mapping[str, _Copies]) -> None:
    """Merge the intact events in one person's folder. A run that was lost or used in a drill reuses their numbers."""
    own = {}
    for name in (f"{folder}/{name}" for name in storage.list_names(join(run, folder))):
        if (
            (event := _EVENT.fullmatch(name))
            and (data := read_if_present(join(run, name)))
            and files.is_valid(name, data)
        ):
            own[int(event[1])] = data

    known = {storage.sha256_bytes(data): data for data in own.values()}  # Most backups hold the same files.
    histories: dict[str, dict[int, bytes]] = defaultdict(dict)
    for name, found in sources.items():
        number = int(posixpath.basename(name).removesuffix(".json"))
        for location, recorded in found.items():
            data = known.get(recorded) if isinstance(recorded, str) else None
            data = data or next(_read_unchanged({location: recorded}), None)
            if data and files.is_valid(name, data):
                known[storage.sha256_bytes(data)] = data
                histories[location.removesuffix(name).removesuffix(deleted_people_archive.NAME)][number] = data

    merged = own
    for history in histories.values():
        merged = _event_conflicts.merge(merged, history, are_blocks=folder.startswith(_BLOCKS))
    for number in sorted(merged, reverse=True):  # An outdated grant must not be in force even for a moment.
        if merged[number] != own.get(number):
            storage.write_bytes(join(run, folder, f"{number:08d}.json"), merged[number])


def restore_take_downs(run: str, copies: Mapping[str, Hashes], report: Callable[[str], None]) -> None:
    """Add the take-downs of photos and videos that only copies of the run have intact. Raises StorageError."""
    sources = _sources(copies, taken_down.FOLDER)  # Version 0.4.0 backed up single files.
    archived: dict[str, bytes] = {}
    for copy in copies:
        if (records := take_down_archive.unpack(copy)) is None:
            report(
                f"warning {public_name(join(copy, take_down_archive.NAME))} is damaged: if the run and the database "
                "were both lost, repeat every DELETE of a photo or video since the backup"
            )
        for name, data in (records or {}).items():
            if archived.setdefault(name, data) != data and files.is_valid(name, data):
                archived[name] = data

    def restore(name: str) -> None:
        if not files.is_valid(name, read_if_present(join(run, name))):
            is_archived = name not in sources or files.is_valid(name, archived.get(name))
            storage.write_bytes(join(run, name), archived[name] if is_archived else _read_best(name, sources[name]))

    files.for_each(restore, sources.keys() | archived.keys())


def repeat_lost_denials(run: str, enrolments: Iterable[Enrolment], log: Iterable[AuditEntry]) -> None:
    """Record in the run the withdrawals, blocks and deletions that only the database knows. Raises StorageError.

    A linked run may be unavailable, so the endpoint brings them there later.
    """
    refusals = permission.read(run)
    for enrolment in enrolments:
        identity_id = enrolment.identity_id
        if enrolment.error_code == DELETED and not refusals.is_deleted(identity_id):
            deletions.request(Run(run), identity_id)
        event = refusals.latest_event(identity_id)
        is_lost = enrolment.consent_sequence > (event.sequence if event else 0) and enrolment.error_code != DELETED
        if is_lost and enrolment.consent_status == WITHDRAWN and not (event and event.denies):
            consent.withdraw(run, identity_id, _REFERENCE, share=False)
        elif is_lost and enrolment.consent_status == GRANTED and not event and not refusals.is_deleted(identity_id):
            actor = consent.actor_of_key(enrolment.tenant, admin=False)
            consent.grant(run, identity_id, enrolment.consent, actor=actor)
        if enrolment.is_blocked and enrolment.block_sequence > refusals.block_sequence(identity_id):
            blocks.block(run, identity_id, _REFERENCE, share=False)
    changes = [entry for entry in log if entry.action in ("identity.block", "identity.unblock")]
    latest = {entry.subject: entry for entry in sorted(changes, key=_changed_at)}
    for identity_id, entry in latest.items():
        if entry.action != "identity.block" or identity_id == entry.detail.get("id_hash"):  # A block needs the id.
            continue
        since = _changed_at(entry) - _SKEW_S
        if not any(_seconds(event.recorded_at) > since for event in blocks.history(run, identity_id)):
            blocks.block(run, identity_id, _REFERENCE, share=False)


def _changed_at(entry: AuditEntry) -> float:
    """Return when a block was set or lifted, in Unix seconds. The audit entry of a command is written later."""
    return _seconds(entry.detail.get("recorded_at")) or entry.at


class Deletions:
    """The people whom the run, one of its copies or the audit log records as deleted. Methods raise StorageError."""

    def __init__(self, run: str, copies: Mapping[str, Hashes], log: Iterable[AuditEntry]) -> None:
        self._run = run
        self._in_force = tombstones.deleted_id_hashes(run)
        sources = _sources({run: None, **copies}, TOMBSTONES)
        contents = files.for_each(lambda name: _latest_tombstone(sources[name]), sources)
        self._tombstones = {
            posixpath.basename(name).removesuffix(".json"): data for name, data in zip(sources, contents)
        }
        self._times = {person: _deleted_at(data) for person, data in self._tombstones.items()}
        self._logged = {entry.subject: entry.at for entry in log if entry.action == "identity.delete"}
        for identity_id, at in self._logged.items():
            self._times[id_hash(identity_id)] = max(at, self._times.get(id_hash(identity_id), at))

    def forget_lifted(self, copy: str, made: str, present: Iterable[str]) -> None:
        """Forget the deletions whose id the operator had allowed again when a copy of the run was made.

        Args:
            made: The copy's ISO 8601 time. If it is unknown, nothing is forgotten.
            present: The people who have files. A missing tombstone alone proves nothing, because it may have been lost.
        """
        for person in {*map(id_hash, present)} - deleted_id_hashes(copy) - self._in_force:
            if self._times.get(person, math.inf) + _SKEW_S < _seconds(made):
                del self._times[person]

    def outdated_in(self, copy: str) -> set[str]:
        """Return the id hashes of the deleted people whose data in the run, or in a copy of it, must not be used.

        An operator can allow a deleted id again by removing its tombstone. An adapter that was published under that id
        after the deletion shows this, and such a person is not included.
        """
        has_tombstone = deleted_id_hashes(copy) | self._in_force
        candidates = [name for name in adapters.list_folders(copy) if id_hash(name) in self._times]
        allowed_again = {
            id_hash(name)
            for name in candidates
            if id_hash(name) not in has_tombstone
            for _, manifest in adapters.list_manifests(copy, name)
            if _seconds(manifest.get("created")) > self._times[id_hash(name)] + _SKEW_S
        }
        return self._times.keys() - allowed_again

    def write_tombstones(self, people: Collection[str]) -> None:
        """Give each of these id hashes a tombstone in the run."""
        known = self._tombstones
        files.for_each(
            lambda person: storage.write_bytes(join(self._run, TOMBSTONES, f"{person}.json"), known[person]),
            (known.keys() & people) - self._in_force,
        )
        for identity_id in self._logged:
            if id_hash(identity_id) in people and id_hash(identity_id) not in known:
                tombstones.update(self._run, identity_id)


def _latest_tombstone(copies: _Copies) -> bytes:
    """Return the copy that records the last deletion, because an id can be allowed and deleted again."""
    contents = list(_read_unchanged(copies)) or [b"{}"]  # A damaged tombstone still denies, but its time is unknown.
    return max(contents, key=lambda data: (math.isfinite(_deleted_at(data)), _deleted_at(data)))


def _deleted_at(data: bytes) -> float:
    """Return the time in a tombstone. Without one, no adapter counts as newer."""
    with suppress(ValueError, KeyError, TypeError):
        return _seconds(json.loads(data)["erased"]) or math.inf
    return math.inf


def _seconds(text: object) -> float:
    """Convert an ISO 8601 time to Unix seconds. Return 0 for anything else."""
    with suppress(ValueError):
        return datetime.fromisoformat(str(text)).timestamp()
    return 0.0
