"""The files in which a run stores consent events. Only `consent`, `blocks` and `permission` use this module.

    consent/events/<hash>/<sequence>.json   one event of one person; the event with the highest sequence is in force
    consent/first-grants/<random>.jsonl     the first grants that one manifest gave, one row per person
    consent/<time>-<random>.jsonl           events written by earlier magicid versions, ordered by file name
    consent/blocks/<hash>/<sequence>.json   an operator's block of one person (odd sequence), or its lifting (even)

`<hash>` is the SHA-256 of the person's lower-cased id. An event file is created exclusively and never changes. If
several processes try to write the same sequence number, only one succeeds, so all processes see one order without using
a clock.

A first grant is the consent that a manifest initially gives for a person. These are stored in batches, because a
manifest may name thousands of people. They are history only: permission checks do not read them, so they cannot reverse
a withdrawal.
"""

from __future__ import annotations

import functools
import json
import secrets
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from magicid import storage
from magicid.errors import StorageError
from magicid.people.lists.consent import GRANTED, UNCONFIRMED, WITHDRAWN, is_plain_withdrawal
from magicid.people.privacy._event_files import EVENTS, FOLDER, event_file, stored_sequences
from magicid.runs.directory import Run
from magicid.runs.lock import hold_rewrite_lock
from magicid.runs.tombstones import id_hash
from magicid.storage._single_files import read_if_present
from magicid.utils import ids
from magicid.utils._threads import in_parallel

FIRST_GRANTS = f"{FOLDER}/first-grants"
BLOCKS = f"{FOLDER}/blocks"

ERASED = "erased"  # status of the event that a deletion leaves when no withdrawal was in force
COMMAND = "command"
MANIFEST = "manifest"
EARLIER_VERSION = "earlier version"
DELETION = "deletion"
DAMAGED = "damaged file"


@dataclass(frozen=True)
class ConsentEvent:
    """One change of a person's consent.

    Attributes:
        identity_id: The person's id. It is empty if the person was deleted or the event's file is damaged.
        sequence: Position among the person's events, from 1. It is 0 for a manifest's initial grant and for events that
            earlier versions of magicid wrote.
        status: `granted`, `withdrawn`, `unconfirmed` or `erased`.
        source: `command`, `manifest`, `earlier version`, `deletion` or `damaged file`.
        reference: The evidence, such as a form number or the text of the manifest's cell.
        recorded_at: ISO 8601 time on the writer's clock. It is for display and never orders events.
        legacy_file: The newest old-format consent file that mentioned the person when this event was written. It is
            used to detect denials that an earlier version of magicid wrote afterwards.
        actor: Who made the change: `operator` for a command or a manifest, and `admin:NAME` or `tenant:NAME` for an API
            key. It is empty if an earlier version of magicid wrote the event, or if the person was deleted.
    """

    identity_id: str
    sequence: int
    status: str
    source: str
    reference: str = ""
    recorded_at: str = ""
    legacy_file: str = ""
    actor: str = ""

    @property
    def denies(self) -> bool:
        """Whether this event forbids using the person's photos and adapters while it is in force."""
        return self.status not in (GRANTED, ERASED)


@dataclass(frozen=True)
class Snapshot:
    """The latest consent event of each person in a run. All mappings are keyed by the hash of the person's id.

    Attributes:
        events: Each person's event with the highest sequence number.
        legacy: Each person's latest event in the old-format files that earlier versions of magicid wrote.
        blocks: The sequence number of each person's latest block event. See `is_block`.
    """

    events: Mapping[str, ConsentEvent] = field(default_factory=dict)
    legacy: Mapping[str, ConsentEvent] = field(default_factory=dict)
    blocks: Mapping[str, int] = field(default_factory=dict)

    def current(self, person: str) -> ConsentEvent | None:
        """Return the consent event that is in force for `person` (the hash of an id), or None if there is none.

        During an upgrade, an earlier version of magicid may still write old-format events. An old-format denial applies
        unless a new-format event was written by a process that had already seen that denial. An old-format grant never
        reverses a new-format denial.
        """
        event = self.events.get(person)
        legacy = self.legacy.get(person)
        if event is None or legacy is None:
            return event or legacy
        is_unseen_denial = legacy.denies and legacy.legacy_file != event.legacy_file
        return legacy if is_unseen_denial and event.status != WITHDRAWN else event

    def position(self, person: str) -> dict[str, Any]:
        """Return the `sequence` and `legacy_file` fields for the next event of `person` (the hash of an id)."""
        event = self.events.get(person)
        legacy = self.legacy.get(person)
        return {"sequence": event.sequence + 1 if event else 1, "legacy_file": legacy.legacy_file if legacy else ""}


def read(run: str, before: Snapshot | None = None, only: Collection[str] | None = None) -> Snapshot:
    """Read the latest consent event of every person, or only of the people in `only`.

    Args:
        before: An earlier snapshot of the run. Its event files are not read again.
        only: The ids of the people to read. Other people's event files are then neither listed nor read.

    Raises:
        StorageError: The run cannot be read.
    """
    people = None if only is None else {id_hash(identity_id) for identity_id in only}
    events = read_latest(run, people, before.events if before else None)
    legacy = _legacy_events(run)
    named = legacy.keys() if people is None else [person for person in people if person in legacy]
    return Snapshot(events, {person: legacy[person][-1] for person in named}, latest_sequences(run, people, BLOCKS))


def read_latest(
    run: str, people: Collection[str] | None, known: Mapping[str, ConsentEvent] | None = None
) -> dict[str, ConsentEvent]:
    """Return `Snapshot.events` for these id hashes or for everyone. The `known` events are not read again.

    Raises:
        StorageError: The run cannot be read.
    """
    cached_events = known or {}
    last_sequences = latest_sequences(run, people, EVENTS)
    events = {
        person: cached_events[person]
        for person in last_sequences
        if person in cached_events and cached_events[person].sequence == last_sequences[person]
    }
    unread = [person for person in last_sequences if person not in events]
    for person, event in zip(unread, in_parallel(lambda each: _read_last(run, each, last_sequences[each]), unread)):
        if event is not None:
            events[person] = event
    return events


def latest_sequences(run: str, people: Collection[str] | None, folder: str) -> dict[str, int]:
    """Return the highest sequence number in `EVENTS` or `BLOCKS` for each id hash in `people`, or for everyone.

    People without an event in that folder are omitted. Raises StorageError.
    """
    return {person: max(sequences) for person, sequences in stored_sequences(run, people, folder).items() if sequences}


def is_block(sequence: int) -> bool:
    """Return whether a block event's sequence number means that the person is blocked.

    Blocks have odd numbers, and liftings even ones. A listing therefore shows who is blocked, and a damaged file lifts
    no block.
    """
    return sequence % 2 == 1


def append_block_event(run: str, person: str, sequence: int, fields: Mapping[str, Any]) -> bool:
    """Store a block event for `person` (the hash of an id). Return False if its sequence number is already taken.

    Raises:
        StorageError: The run cannot be written.
    """
    return storage.create_bytes(event_file(run, person, sequence, BLOCKS), json.dumps({**fields, **_unique()}).encode())


def read_block_event(run: str, person: str, sequence: int) -> dict[str, Any]:
    """Return the fields of a block event, or {} if its file is missing or damaged. Raises StorageError."""
    try:
        return dict(json.loads(read_if_present(event_file(run, person, sequence, BLOCKS)) or "{}"))
    except ValueError, TypeError:
        return {}


def anonymize_block_events(run: str, identity_id: str) -> list[str]:
    """Remove a person's id and the references from their block events. A block stays in force.

    Returns:
        The rewritten files, relative to the run.

    Raises:
        StorageError: The run cannot be read or written.
    """
    person = id_hash(identity_id)
    changed = []
    for sequence in sorted(stored_sequences(run, {person}, BLOCKS)[person]):
        fields = read_block_event(run, person, sequence)
        kept = {name: value for name, value in fields.items() if name not in ("identity_id", "reference")}
        if kept != fields:
            file = event_file(run, person, sequence, BLOCKS)
            storage.write_json(file, kept)
            changed.append(_relative(run, file))
    return changed


def append(run: str, person: str, event: ConsentEvent) -> bool:
    """Store a consent event for `person` (the hash of an id). Return False if its sequence number is already taken.

    Raises:
        StorageError: The run cannot be written.
    """
    unique = {} if event.source == DELETION else _unique()  # Linked runs each write the same event for a deletion.
    return storage.create_bytes(event_file(run, person, event.sequence), _line(event, **unique).encode())


def first_grants(run: str) -> dict[str, ConsentEvent]:
    """Return the initial consent grant that a manifest gave for each person, keyed by the hash of their id.

    Raises:
        StorageError: The run cannot be read.
    """
    batches = in_parallel(_rows, _files(run, FIRST_GRANTS))
    return {
        id_hash(row["identity_id"]): ConsentEvent(
            row["identity_id"],
            0,
            GRANTED,
            MANIFEST,
            **{name: row.get(name, "") for name in ("reference", "recorded_at", "actor")},
        )
        for rows in batches
        for row in rows
    }


def add_first_grants(run: str, events: Sequence[ConsentEvent]) -> None:
    """Store a manifest's initial consent grants together in one new file. Raises StorageError."""
    if events:
        text = "".join(_line(event) for event in events)
        storage.write_bytes(storage.join(run, FIRST_GRANTS, f"{uuid.uuid4().hex}.jsonl"), text.encode())


def all_events(run: str, identity_id: str | None = None) -> list[ConsentEvent]:
    """Read all consent events of one person or of everyone, grouped by person and ordered from oldest to newest.

    Raises:
        StorageError: The run cannot be read.
    """
    people = None if identity_id is None else {id_hash(identity_id)}
    legacy = _legacy_events(run)
    first = first_grants(run)
    sequences = stored_sequences(run, people)

    def events_of(person: str) -> list[ConsentEvent]:
        stored = (_read_event(run, person, sequence) for sequence in sorted(sequences.get(person, [])))
        return [*legacy.get(person, []), *filter(None, [first.get(person), *stored])]

    histories = [events for events in in_parallel(events_of, people or {*legacy, *first, *sequences}) if events]
    return [
        event for events in sorted(histories, key=lambda history: ids.key(history[0].identity_id)) for event in events
    ]


def remove_events(run: str, identity_id: str, before_sequence: int) -> list[str]:
    """Remove a person's consent events whose sequence number is less than `before_sequence`.

    Returns:
        The removed files, relative to the run.

    Raises:
        StorageError: The run cannot be read or written.
    """
    person = id_hash(identity_id)
    sequences = sorted(number for number in stored_sequences(run, {person})[person] if number < before_sequence)
    files = [event_file(run, person, sequence) for sequence in sequences]
    for file in files:
        storage.remove(file)
    return [_relative(run, file) for file in files]


def remove_rows(run: str, is_removable: Callable[[str], bool]) -> list[str]:
    """Remove a person's rows from the multi-person consent files if `is_removable(identity_id)` is true.

    Returns:
        The rewritten files, relative to the run.

    Raises:
        StorageError: The run cannot be read or written.
    """
    files = [*_files(run, FOLDER), *_files(run, FIRST_GRANTS)]
    affected = [
        file
        for file, rows in zip(files, in_parallel(_rows, files))
        if any(is_removable(row["identity_id"]) for row in rows)
    ]
    for file in affected:
        with hold_rewrite_lock(Run(run)):
            kept = [row for row in _rows(file) if not is_removable(row["identity_id"])]
            storage.write_bytes(file, "".join(json.dumps(row, sort_keys=True) + "\n" for row in kept).encode())
    return [_relative(run, file) for file in affected]


def _line(event: ConsentEvent, **further: str) -> str:
    fields = {name: value for name, value in asdict(event).items() if value != ""}
    return json.dumps(fields | further, sort_keys=True) + "\n"


def _unique() -> dict[str, str]:
    """Return a random field, by which a merge tells apart two equal events that two runs wrote in the same second."""
    return {"nonce": str(secrets.randbits(48))}


def _read_last(run: str, person: str, sequence: int) -> ConsentEvent | None:
    """Read a person's event at `sequence`, or their newest event if a concurrent deletion has replaced that one."""
    while (event := _read_event(run, person, sequence)) is None:
        later = [number for number in stored_sequences(run, {person})[person] if number > sequence]
        if not later:
            return None
        sequence = max(later)
    return event


def _read_event(run: str, person: str, sequence: int) -> ConsentEvent | None:
    """Read one event, or return None if its file is missing. For safety, a damaged file counts as a withdrawal."""
    data = read_if_present(event_file(run, person, sequence))
    if data is None:
        return None
    try:
        row = json.loads(data)
        names = ("identity_id", "reference", "recorded_at", "legacy_file", "actor")
        texts = {name: str(row.get(name, "")) for name in names}
        return ConsentEvent(sequence=sequence, status=str(row["status"]), source=str(row["source"]), **texts)
    except ValueError, KeyError, AttributeError:
        return ConsentEvent("", sequence, WITHDRAWN, DAMAGED)


def _relative(run: str, file: str) -> str:
    return file.removeprefix(storage.join(run, ""))


def _files(run: str, folder: str) -> list[str]:
    names = storage.list_folder(storage.join(run, folder))[0]
    return [storage.join(run, folder, name) for name in names if name.endswith(".jsonl")]


def _rows(file: str) -> list[dict[str, Any]]:
    """Read a JSON Lines consent file with one row per person. Raises StorageError if it is unreadable or damaged."""
    try:
        rows = [json.loads(line) for line in storage.read_bytes(file).decode().splitlines()]
        return [row | {"identity_id": str(row["identity_id"])} for row in rows]
    except (ValueError, KeyError, TypeError) as error:
        problem = f"the consent file {storage.public_name(file)} is damaged: {error}"
        raise StorageError(problem, "restore it from a backup") from error


def _legacy_events(run: str) -> Mapping[str, Sequence[ConsentEvent]]:
    """Return each person's events from earlier magicid versions, oldest first, keyed by the hash of their id."""
    files = _files(run, FOLDER)
    # A deletion rewrites these files, so their names alone do not identify their content.
    return _parse_legacy_files(tuple(zip(files, in_parallel(storage.file_version, files)))) if files else {}


@functools.lru_cache(maxsize=8)
def _parse_legacy_files(versioned_files: tuple[tuple[str, str], ...]) -> Mapping[str, Sequence[ConsentEvent]]:
    events: dict[str, list[ConsentEvent]] = {}
    files = [file for file, _ in versioned_files]
    for file, rows in zip(files, in_parallel(_rows, files)):
        for row in rows:
            earlier = events.setdefault(id_hash(row["identity_id"]), [])
            text = str(row.get("consent") or "")
            if not row.get("refused", True):
                status = GRANTED
            elif is_plain_withdrawal(text) or (earlier and earlier[-1].status != UNCONFIRMED):
                status = WITHDRAWN
            else:
                status = UNCONFIRMED
            name = file.rpartition("/")[2]
            earlier.append(ConsentEvent(row["identity_id"], 0, status, EARLIER_VERSION, text, legacy_file=name))
    return events
