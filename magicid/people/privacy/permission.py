"""Decide whether a person's data may be used for training, evaluation, serving, uploading or publishing.

All code that does one of these things calls this module. Each of these sources can deny permission:

    erased/      the person was deleted (runs/tombstones.py)
    consent/     the person's last consent event is a withdrawal, or consent was never confirmed (consent.py),
                 or an operator has blocked the person (blocks.py)
    a manifest   the person's row does not grant consent, or the consent text in their adapter's manifest is a denial
                 and no grant was recorded since

If the storage is unavailable, the caller gets a StorageError and must wait or deny.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from magicid import storage
from magicid.errors import IdentityError, StorageError
from magicid.people.lists.consent import ACTION, GRANTED, WITHDRAWN, is_missing, is_refusal, says_no
from magicid.people.lists.photo_paths import short
from magicid.people.lists.rows import ManifestRow
from magicid.people.privacy import consent_log
from magicid.people.privacy.consent import record_manifest, with_recorded_grant
from magicid.people.privacy.consent_log import Snapshot
from magicid.recipe import Identities
from magicid.runs import tombstones
from magicid.runs.directory import SENT_PHOTOS
from magicid.runs.tombstones import TOMBSTONES, id_hash
from magicid.storage._quoting import as_argument
from magicid.utils import ids
from magicid.utils._threads import in_parallel

FOLDER = consent_log.FOLDER
DELETED = "was deleted from this run"
BLOCKED = "an operator has blocked the person"
_WITHDRAWN_BY = {
    consent_log.COMMAND: "consent was withdrawn by command",
    consent_log.DELETION: "the person withdrew consent and was deleted",
    consent_log.DAMAGED: "the last consent event is damaged, which counts as a withdrawal",
}
_WATCH_LOCKS = 64  # People share these locks, so that a `Watch` keeps nothing for everyone whom it has ever seen.
_PERSON_DATA_FOLDERS = {
    SENT_PHOTOS: "sent photos",
    "identities": "photos",
    "scored": "clips",
    "training": "training files",
}


@dataclass(frozen=True)
class Refusals:
    """A snapshot of the people in a run who are deleted, blocked or without consent. Its methods do not read storage.

    Attributes:
        deleted: The hashes of the deleted people's ids.
        withdrawn: Maps the lower-cased id of each person without consent to the reason. If a manifest denied consent,
            the reason is the text of its consent cell, which may be empty.
        parts: The names of the old-format consent files that hold some person's latest old-format event.
        snapshot: Each person's latest consent event.
    """

    run: str
    deleted: frozenset[str] = frozenset()
    withdrawn: Mapping[str, str] = field(default_factory=dict)
    parts: tuple[str, ...] = ()
    snapshot: Snapshot = field(default_factory=Snapshot, repr=False)

    def is_deleted(self, identity_id: str) -> bool:
        """Return whether the person was deleted from the run."""
        return id_hash(identity_id) in self.deleted

    def block_sequence(self, identity_id: str) -> int:
        """Return how often the person was blocked or unblocked. The number is odd while they are blocked."""
        return self.snapshot.blocks.get(id_hash(identity_id), 0)

    def is_blocked(self, identity_id: str) -> bool:
        """Return whether an operator's block of the person is in force."""
        return consent_log.is_block(self.block_sequence(identity_id))

    def latest_event(self, identity_id: str) -> consent_log.ConsentEvent | None:
        """Return the person's consent event that is in force, or None if they have none."""
        return self.snapshot.current(id_hash(identity_id))

    def denial_reason(self, identity_id: str, consent: str = "") -> str | None:
        """Return why a person's data may not be used, or None if it may be used.

        The reason is `DELETED`, `BLOCKED` or a raw text, which `format_denial_reason` turns into a message.

        Args:
            consent: The consent reference stored in the adapter's manifest. It is empty if there is none, as for a
                style LoRA.
        """
        person = id_hash(identity_id)
        if person in self.deleted:
            return DELETED
        if self.is_blocked(identity_id):
            return BLOCKED
        event = self.snapshot.current(person)
        if event and event.denies:
            return _denial_reason(event)
        if event and event.status == GRANTED and event.sequence:  # a recorded grant outranks the quoted text
            return None
        return self.withdrawn.get(ids.key(identity_id), consent if is_refusal(consent) else None)

    def may_be_served(self, identity_id: str, consent: str) -> bool:
        """Return whether a published adapter may generate videos, and whether its videos may be shown.

        Args:
            consent: The consent reference stored in the adapter's manifest. Earlier versions of magicid accepted some
                texts that no longer count as a grant. `denial_reason` reports those people, but they are still served
                unless the text plainly says no.
        """
        return self.denial_reason(identity_id, consent if says_no(consent) else "") is None

    def why(self, identity_id: str, consent: str = "") -> IdentityError | None:
        """Return an error that says why a person's data may not be used and what to do, or None if it may be used."""
        reason = self.denial_reason(identity_id, consent)
        run = storage.public_name(self.run)
        if reason is None:
            return None
        delete = f"magicid identities delete {identity_id} --run {as_argument(self.run)}"
        if reason == DELETED:
            allow = f"to allow the id again, remove {TOMBSTONES}/{id_hash(identity_id)}.json there"
            action = f"remove any restored data: {delete}; {allow}"
            return IdentityError(f"{identity_id} was deleted from {run}", action)
        if self.is_blocked(identity_id):
            unblock = f"magicid identities unblock {identity_id} --run {as_argument(self.run)}"
            action = f"to lift the block: {unblock}; to remove the person's data: {delete}"
            return IdentityError(f"an operator has blocked {identity_id}", action)
        grant = f"magicid identities grant {identity_id} --run {as_argument(self.run)} --reference REFERENCE"
        problem = f"{identity_id} has not consented: {format_denial_reason(reason)}"
        return IdentityError(problem, f"{delete}; if they consent: {grant}")

    def resolve_rows(self, rows: Iterable[ManifestRow], known: Iterable[str]) -> list[ManifestRow]:
        """Return manifest rows with their ids and consent cells matched to what the run has recorded.

        Each id takes the spelling that it has in `known`, the ids in the run. Empty consent cells are filled in for
        people whose consent was granted with `magicid identities grant`.
        """
        renamed = rows_as_known(rows, known, self.deleted)
        return [with_recorded_grant(row, self.latest_event(row.id)) for row in renamed]


def format_denial_reason(said: str) -> str:
    """Turn a raw denial reason, such as the text of a manifest's consent cell, into a phrase for an error message."""
    if said == BLOCKED or said in _WITHDRAWN_BY.values():
        return said
    return f"the manifest said {short(said)}" if said else "the manifest gave no consent reference"


def read(run: str, before: Refusals | None = None, *, only: Collection[str] | None = None) -> Refusals:
    """Read which people in a run are currently deleted or without consent.

    Args:
        before: An earlier result. The consent events that it already holds are not read again.
        only: The ids of the people to read. The result is then valid only for these people, and the cost does not grow
            with the size of the run.

    Raises:
        StorageError: The run cannot be read.
    """
    # Events come first: a deletion writes its tombstone before it removes events, so one of the two is always seen.
    snapshot = consent_log.read(run, before.snapshot if before else None, only)
    if only is None:
        deleted = frozenset(tombstones.deleted_id_hashes(run))
    else:
        deletion_flags = in_parallel(lambda identity_id: is_deleted(run, identity_id), only)
        deleted = frozenset(id_hash(identity_id) for identity_id, is_gone in zip(only, deletion_flags) if is_gone)
    current = filter(None, map(snapshot.current, {*snapshot.events, *snapshot.legacy}))
    withdrawn = {
        ids.key(event.identity_id): _denial_reason(event) for event in current if event.denies and event.identity_id
    }
    parts = tuple(sorted({event.legacy_file for event in snapshot.legacy.values()}))
    return Refusals(run, deleted, withdrawn, parts, snapshot)


def read_deletions(run: str) -> Refusals:
    """Read which people were deleted from a run, without reading consent events. Raises StorageError."""
    return Refusals(run, frozenset(tombstones.deleted_id_hashes(run)))


def check(run: str, identity_id: str, consent: str = "") -> None:
    """Raise an error if a person was deleted, is blocked or has no consent.

    `consent` is the consent reference stored in the person's adapter, if any. The number of storage requests does not
    grow with the size of the run.

    Raises:
        IdentityError: The person was deleted, is blocked or has no consent.
        StorageError: The run cannot be read.
    """
    if error := read(run, only=[identity_id]).why(identity_id, consent):
        raise error


def is_deleted(run: str, identity_id: str) -> bool:
    """Return whether a person was deleted from a run. Raises StorageError."""
    return tombstones.exists(run, identity_id)


def rows_as_known(
    rows: Iterable[ManifestRow], known: Iterable[str], deleted: Collection[str] = ()
) -> list[ManifestRow]:
    """Give the ids in manifest rows the spelling that the run uses, so that another spelling creates no new person.

    Spellings can differ in letter case or in leading zeros. Zeros matter because earlier versions of magicid read a
    spreadsheet cell that displays 0007 as the id 7. If the run knows the id 7 or has deleted that person, the row 0007
    gets the id 7, unless another row in the manifest has it.

    Args:
        known: The ids in the run.
        deleted: The hashes of the deleted people's ids.
    """
    all_rows = list(rows)
    spellings = {ids.key(known_id): known_id for known_id in known}
    names = {row.id for row in all_rows}

    def name_of(row: ManifestRow) -> str:
        number = ids.as_number(row.id)
        is_known = number in spellings or (number != "" and id_hash(number) in deleted)
        legacy_id = number if is_known and number not in names else row.id
        return spellings.get(ids.key(row.id), legacy_id)

    named = [(row, name_of(row)) for row in all_rows]
    return [row if row.id == name else replace(row, id=name) for row, name in named]


def check_consent(row: ManifestRow, limits: Identities) -> None:
    """Check that a manifest row grants consent, without reading a run's consent record.

    Raises:
        IdentityError: The row does not grant consent. The error quotes the cell and says what to write there.
    """
    if row.declared_status(required=limits.require_consent) == GRANTED:
        return
    if row.consent_status not in (None, GRANTED):
        problem = f"{row.id} has not consented: the manifest's column consent_status says {short(row.consent_status)}"
        action = f"write {GRANTED} or {WITHDRAWN} there"
        if row.consent_status == WITHDRAWN:
            action = f"if they consent again, write {GRANTED} there and run magicid identities grant"
        raise IdentityError(problem, action)
    text = (row.consent or "").strip()
    quoted = f"the manifest's column consent says {short(text)}"
    if is_missing(text):
        raise IdentityError(
            f"{row.id} has no consent reference" + (f": {quoted}" if text else ""),
            "name the person's consent in the manifest's column consent, or set identities.require_consent = false",
        )
    if row.consent_status == GRANTED:
        problem = f"{row.id} has not consented: {quoted}, although consent_status is {GRANTED}"
        raise IdentityError(problem, "write only the reference into the column consent, or correct consent_status")
    raise IdentityError(f"{row.id} has not consented: {quoted}", ACTION)


def check_row(row: ManifestRow, limits: Identities, run: str) -> None:
    """Check a person's consent in both their manifest row and the run's records, as the job does before each stage.

    Raises:
        IdentityError: The person was deleted or has no consent. If the row denies consent, the error lists the person's
            data that is still in the run.
        StorageError: The run cannot be read.
    """
    try:
        check_consent(row, limits)
    except IdentityError as error:
        remaining: list[str] = []
        with suppress(StorageError):  # the denial holds even if the remaining data cannot be listed
            remaining = [
                label
                for folder, label in _PERSON_DATA_FOLDERS.items()
                if any(storage.list_folder(storage.join(run, folder, row.id)))
            ]
        if not remaining:
            raise
        where = f"{row.id} --run {as_argument(run)}"
        raise IdentityError(
            f"{error.problem}; the run still has {' and '.join(remaining)} of {row.id}",
            f"remove them: magicid identities delete {where}; if they consent, correct the row and run "
            f"magicid identities grant {where} --reference REFERENCE",
        ) from error
    check(run, row.id)


def note(run: str, rows: Iterable[ManifestRow], limits: Identities) -> Refusals:
    """Record a manifest's initial consent grants and withdrawals, and return who is now deleted or without consent.

    A manifest never reverses a withdrawal. People who are not in the manifest keep their consent status.

    Raises:
        StorageError: The run cannot be read or written.
    """
    record_manifest(run, rows, limits)
    return read(run)


def _denial_reason(event: consent_log.ConsentEvent) -> str:
    return _WITHDRAWN_BY.get(event.source, event.reference)


class Watch:
    """A thread-safe cache of a run's deletions and consent denials, for processes that check them often.

    Args:
        clock: Returns monotonic seconds.
    """

    def __init__(self, run: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._run = run
        self._clock = clock
        self._cached: tuple[float, Refusals] | None = None
        self._people: dict[str, tuple[float, Refusals]] = {}
        self._locks = [threading.Lock() for _ in range(_WATCH_LOCKS)]

    def of(self, identity_id: str, refresh_s: float) -> Refusals:
        """Return a result that is valid for one person, rereading it once it is `refresh_s` old. Raises StorageError.

        The cost does not grow with the size of the run, and simultaneous calls for one person share a single read.
        """
        with self._locks[hash(identity_id) % _WATCH_LOCKS]:
            cached = self._people.get(identity_id)
            now = self._clock()
            if cached is None or now - cached[0] >= refresh_s:
                cached = (now, read(self._run, cached[1] if cached else None, only=[identity_id]))
                fresh = {name: entry for name, entry in self._people.copy().items() if now - entry[0] < refresh_s}
                self._people = fresh | {identity_id: cached}  # An entry that a parallel call loses is only read again.
            return cached[1]

    def now(self, refresh_s: float) -> Refusals:
        """Return the run's deletions and denials, rereading them once they are `refresh_s` old. Raises StorageError."""
        cached = self._cached
        now = self._clock()
        if cached is None or now - cached[0] >= refresh_s:
            cached = self._cached = (now, read(self._run, cached[1] if cached else None))
        return cached[1]
