"""Decide whether a person may be trained, measured, served, sent or published. All such code calls this module.

Each of these sources can deny permission:

    erased/      the person was deleted (runs/tombstones.py)
    consent/     the person's last consent event is a withdrawal, or consent was never confirmed (consent.py)
    a manifest   the row does not grant consent, or an adapter quotes a denial and no grant was recorded since

If the storage is unavailable, the caller gets a StorageError and must wait or deny.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from magicid import ids, storage
from magicid.errors import IdentityError, StorageError
from magicid.people import consent_log
from magicid.people.consent import record_manifest, with_recorded_grant
from magicid.people.consent_log import Snapshot
from magicid.people.lists.consent import ACTION, GRANTED, WITHDRAWN, is_missing, is_refusal, says_no
from magicid.people.lists.photo_paths import short
from magicid.people.lists.rows import ManifestRow
from magicid.recipe import Identities
from magicid.runs import tombstones
from magicid.runs.directory import SENT_PHOTOS
from magicid.runs.tombstones import TOMBSTONES, tombstone

FOLDER = consent_log.FOLDER
DELETED = "was deleted from this run"
_WITHDRAWN_BY = {
    consent_log.COMMAND: "consent was withdrawn by command",
    consent_log.DELETION: "the person withdrew consent and was deleted",
    consent_log.DAMAGED: "the last consent event is damaged, which counts as a withdrawal",
}
_PERSON_DATA_FOLDERS = {
    SENT_PHOTOS: "sent photos",
    "identities": "photos",
    "scored": "clips",
    "training": "training files",
}


@dataclass(frozen=True)
class Refusals:
    """The people who may not be used in a run, at one moment. Its methods do not read storage.

    Attributes:
        deleted: The hashes of the deleted people's ids.
        withdrawn: The denial reason by `ids.key`. For a denial by a manifest it is the cell's text, which may be empty.
        parts: The consent files of earlier versions that hold a person's last event.
        snapshot: The last consent events.
    """

    run: str
    deleted: frozenset[str] = frozenset()
    withdrawn: Mapping[str, str] = field(default_factory=dict)
    parts: tuple[str, ...] = ()
    snapshot: Snapshot = field(default_factory=Snapshot, repr=False)

    def is_deleted(self, identity_id: str) -> bool:
        """Return whether the person was deleted from the run."""
        return tombstone(identity_id) in self.deleted

    def denial_reason(self, identity_id: str, consent: str = "") -> str | None:
        """Return the denial reason, or None if the person may be used.

        The reason is either `DELETED` or a text for `format_denial_reason`.

        Args:
            consent: The reference that an adapter's manifest quotes. It is empty if there is none, as for a style.
        """
        person = tombstone(identity_id)
        if person in self.deleted:
            return DELETED
        event = self.snapshot.current(person)
        if event and event.denies:
            return _denial_reason(event)
        if event and event.status == GRANTED and event.sequence:  # a recorded grant outranks the quoted text
            return None
        return self.withdrawn.get(ids.key(identity_id), consent if is_refusal(consent) else None)

    said = denial_reason  # released name

    def may_be_served(self, identity_id: str, consent: str) -> bool:
        """Return whether a published adapter may generate videos, and whether its videos may be shown.

        Args:
            consent: The reference that the adapter's manifest quotes. Earlier versions accepted some texts that no
                longer count as a grant. `denial_reason` reports those people, but they are still served unless the text
                plainly says no.
        """
        return self.denial_reason(identity_id, consent if says_no(consent) else "") is None

    def why(self, identity_id: str, consent: str = "") -> IdentityError | None:
        """Return the result of `denial_reason` as an error that names the next action, or None."""
        reason, run = self.denial_reason(identity_id, consent), storage.public_name(self.run)
        if reason is None:
            return None
        delete = f"magicid identities delete {identity_id} --run {run}"
        if reason == DELETED:
            allow = f"to allow the id again, remove {TOMBSTONES}/{tombstone(identity_id)}.json there"
            action = f"remove any restored data: {delete}; {allow}"
            return IdentityError(f"{identity_id} was deleted from {run}", action)
        grant = f"magicid identities grant {identity_id} --run {run} --reference REFERENCE"
        problem = f"{identity_id} has not consented: {format_denial_reason(reason)}"
        return IdentityError(problem, f"{delete}; if they consent: {grant}")

    def resolve_rows(self, rows: Iterable[ManifestRow], known: Iterable[str]) -> list[ManifestRow]:
        """Apply `rows_as_known`, and fill in the empty consent cells of people who have a grant by command."""
        renamed = rows_as_known(rows, known, self.deleted)
        return [with_recorded_grant(row, self.snapshot.current(tombstone(row.id))) for row in renamed]


def format_denial_reason(said: str) -> str:
    """Format a denial reason for a message."""
    if said in _WITHDRAWN_BY.values():
        return said
    return f"the manifest said {short(said)}" if said else "the manifest gave no consent reference"


told = format_denial_reason  # released name


def read(run: str, before: Refusals | None = None, *, only: Collection[str] | None = None) -> Refusals:
    """Read which people may not be used in a run now.

    Args:
        before: An earlier result. Event files that it has read are not read again.
        only: Identity ids. The result is then valid only for them, and its cost does not grow with the run.

    Raises:
        StorageError: The run cannot be read.
    """
    # Events come first: a deletion writes its tombstone before it removes events, so one of the two is always seen.
    snapshot = consent_log.read(run, before.snapshot if before else None, only)
    if only is None:
        deleted = frozenset(tombstones.erased(run))
    else:
        deletion_flags = consent_log.in_parallel(lambda identity_id: is_deleted(run, identity_id), only)
        deleted = frozenset(tombstone(identity_id) for identity_id, is_gone in zip(only, deletion_flags) if is_gone)
    current = filter(None, map(snapshot.current, {*snapshot.events, *snapshot.legacy}))
    withdrawn = {
        ids.key(event.identity_id): _denial_reason(event) for event in current if event.denies and event.identity_id
    }
    parts = tuple(sorted({event.legacy_file for event in snapshot.legacy.values()}))
    return Refusals(run, deleted, withdrawn, parts, snapshot)


def read_deletions(run: str) -> Refusals:
    """Read only the deletions of a run, for `Refusals.is_deleted`. Raises StorageError."""
    return Refusals(run, frozenset(tombstones.erased(run)))


def check(run: str, identity_id: str, consent: str = "") -> None:
    """Check one person, with a number of storage requests that does not grow with the run.

    Raises:
        IdentityError: The person may not be used.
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
    """Spell the ids of manifest rows as the run does, so that a change of case does not create new people.

    Earlier versions read a cell that shows 0007 as 7. Such a row keeps the id 7 unless the manifest also has a 7.

    Args:
        known: The ids in the run.
        deleted: The hashes of the deleted people's ids.
    """
    all_rows, spellings = list(rows), {ids.key(known_id): known_id for known_id in known}
    names = {row.id for row in all_rows}

    def name_of(row: ManifestRow) -> str:
        number = ids.as_number(row.id)
        is_known = number in spellings or (number != "" and tombstone(number) in deleted)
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
    """Check a manifest row and the run's record of the person, as the driver does before each stage.

    Raises:
        IdentityError: The person may not be used. The error names the data that the run still holds of the person.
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
        where = f"{row.id} --run {storage.public_name(run)}"
        raise IdentityError(
            f"{error.problem}; the run still has {' and '.join(remaining)} of {row.id}",
            f"remove them: magicid identities delete {where}; if they consent, correct the row and run "
            f"magicid identities grant {where} --reference REFERENCE",
        ) from error
    check(run, row.id)


def note(run: str, rows: Iterable[ManifestRow], limits: Identities) -> Refusals:
    """Record a manifest's first grants and withdrawals, and return the people who may not be used from now on.

    A manifest never reverses a withdrawal. People whom it does not name keep their status.

    Raises:
        StorageError: The run cannot be read or written.
    """
    record_manifest(run, rows, limits)
    return read(run)


def _denial_reason(event: consent_log.ConsentEvent) -> str:
    return _WITHDRAWN_BY.get(event.source, event.reference)


class Watch:
    """A thread-safe cache around `read`, for a process that checks permission often, such as an endpoint.

    Args:
        clock: Returns monotonic seconds.
    """

    def __init__(self, run: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._run, self._clock = run, clock
        self._cached: tuple[float, Refusals] | None = None

    def now(self, refresh_s: float) -> Refusals:
        """Return a result that is less than `refresh_s` seconds old. Raises StorageError."""
        cached, now = self._cached, self._clock()
        if cached is None or now - cached[0] >= refresh_s:
            cached = self._cached = (now, read(self._run, cached[1] if cached else None))
        return cached[1]
