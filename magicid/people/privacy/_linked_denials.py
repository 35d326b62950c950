"""Keeps the withdrawals, blocks, take-downs, deletions and decisions of linked runs equal (`magicid.runs._links`).

One merge does this for the files that `magicid.runs.layout` declares as merged. It is symmetric, it can be repeated,
and where two runs disagree, the denial wins (`_event_conflicts`). A denial is first stored in its own run, and succeeds
only after `share` has merged it. `share_all` catches up after a crash or an outage: the endpoint calls it periodically,
and `magicid migrate` before it copies or switches.

The migration writes the links before it merges, and a denial reads them after its write. One of the two therefore
always sees the other. `person` is the hash of an id. Functions raise StorageError.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import permutations
from typing import Any

from magicid import storage
from magicid.errors import StorageError
from magicid.people.privacy import _event_conflicts
from magicid.people.privacy._event_conflicts import History, fields_of
from magicid.people.privacy._event_files import event_file, stored_sequences
from magicid.people.privacy.consent_log import BLOCKS, EVENTS
from magicid.runs import _links, deletions, layout, tombstones
from magicid.runs._transfer import Action
from magicid.runs.directory import Run
from magicid.runs.tombstones import TOMBSTONES, id_hash
from magicid.storage import join
from magicid.storage._single_files import read_if_present
from magicid.utils._threads import in_parallel

_DESTINATIONS = "destinations"
# `_merge_person` handles these folders, whose files depend on each other. Any other merged file is simply added.
_BY_PERSON = (TOMBSTONES, EVENTS, BLOCKS, _DESTINATIONS, deletions.FOLDER)
_log = logging.getLogger(__name__)

_Pair = tuple[str, str]


class NotShared(_links.LinkError):
    """A run's records are in force there, but have not reached a linked run."""


@contextmanager
def once_in_force(follow_up: Callable[[], object]) -> Iterator[None]:
    """Call `follow_up` after the block's denial is stored in its own run, even if the block then raises NotShared."""
    try:
        yield
    except NotShared:
        follow_up()
        raise
    follow_up()


def share(run: str, identity_id: str) -> None:
    """Merge a person's records with those of every linked run."""

    def merge(runs: _Pair) -> None:
        _merge_person(runs, id_hash(identity_id))
        _add_missing_records(runs, identity_id)

    try:
        _merge_with_others(run, merge)
    except StorageError as error:
        problem = f"the change holds in {storage.public_name(run)}, but has not reached a linked run: {error.problem}"
        raise NotShared(problem, error.action) from error.__cause__


def share_or_warn(run: str, identity_id: str) -> None:
    """Call `share`, for a caller whose own work must continue while a linked run is unavailable."""
    try:
        share(run, identity_id)
    except StorageError as error:
        _log.warning("%s", error)


def share_all(run: str, *, compares_content: bool = True) -> None:
    """Merge everyone's records with those of every linked run.

    Args:
        compares_content: Whether to read the records whose names and sizes already agree.
    """
    _merge_with_others(run, partial(_merge_everyone, compares_content=compares_content))


def _merge_with_others(run: str, merge: Callable[[_Pair], None]) -> None:
    merged = _links.for_others(run, lambda other: merge((run, other)))
    if len(merged) > 1:  # The first of them still lacks what only the last one had.
        _links.for_others(run, lambda other: merge((run, other)))


def _merge_everyone(runs: _Pair, compares_content: bool) -> None:
    people = set()
    for folder in _BY_PERSON:
        first, second = (storage.file_sizes(join(run, folder)).items() for run in runs)
        files = first | second if compares_content else first ^ second
        people |= {name.partition("/")[0].removesuffix(".json") for name, _ in files if name.endswith(".json")}
    in_parallel(partial(_merge_person, runs), sorted(people))
    _add_missing_records(runs)


def _add_missing_records(runs: _Pair, identity_id: str = "") -> None:
    """Give both runs all merged files outside `_BY_PERSON`, or only those in one person's folders."""
    is_move = _links.are_copies(*runs)
    for kind in layout.RUN_FILES:
        is_merged = kind.transfer and kind.transfer.between_runs(is_move=is_move) is Action.MERGE
        is_selected = not identity_id or "{person}" in kind.pattern
        if not is_merged or not is_selected or kind.pattern.startswith(_BY_PERSON):
            continue
        pattern = kind.pattern.replace("{person}", identity_id or "*")
        folder = re.split(r"/[^/]*[*{]", pattern)[0]  # The part of the path without placeholders.
        listed = {
            run: {f"{folder}/{name}".rstrip("/") for name in storage.list_relative(join(run, folder))} for run in runs
        }
        for source, target in permutations(runs):
            in_parallel(partial(_add_record, source, target, kind), sorted(listed[source] - listed[target]))


def _add_record(source: str, target: str, kind: layout.StoredFile, name: str) -> None:
    match = layout.match(name, [kind])
    if match is None or match.is_partial or (match.person and tombstones.exists(target, match.person)):
        return
    _add_file(source, target, name)
    if match.person and tombstones.exists(target, match.person):  # The deletion may have missed the new file.
        deletions.request(Run(target), match.person)


def _merge_person(runs: _Pair, person: str) -> None:
    tombstone = f"{TOMBSTONES}/{person}.json"
    stored = {run: read_if_present(join(run, tombstone)) for run in runs}
    for source, target in permutations(runs):
        if stored[target] is None:  # Otherwise the target's own deletion may have cleared the destinations.
            _add_missing(source, target, f"{_DESTINATIONS}/{person}")
            if stored[source] is not None:  # The request goes first, because only it names whom to sweep.
                _add_file(source, target, f"{deletions.FOLDER}/{person}.json")
                _add_file(source, target, tombstone)
        elif stored[source] not in (None, stored[target]):
            _extend_tombstone(join(target, tombstone), fields_of(stored[target]), fields_of(stored[source]))

    is_deleted = any(data is not None for data in stored.values())
    written: list[str] = []
    for folder in (EVENTS, BLOCKS):
        while not _merge_events(runs, person, folder, written, only_anonymous=is_deleted):
            continue
    if written and not is_deleted:
        _repeat_overtaken_deletion(runs, tombstone, written)


def _extend_tombstone(file: str, own: dict[str, Any], other: dict[str, Any]) -> None:
    lists = {name: sorted({*own.get(name, []), *values}) for name, values in other.items() if isinstance(values, list)}
    if own | lists != own:
        storage.write_json(file, other | own | lists)


def _merge_events(runs: _Pair, person: str, folder: str, written: list[str], *, only_anonymous: bool) -> bool:
    """Give both runs the same numbered events. Return False if another process has added one meanwhile.

    Args:
        written: Receives the locations of the new files.
        only_anonymous: Whether to leave out the events that name the person, which their deletion replaces.
    """
    stored = [_read_events(run, person, folder) for run in runs]
    first, second = (
        {number: data for number, data in events.items() if not (only_anonymous and fields_of(data).get("identity_id"))}
        for events in stored
    )
    merged = _event_conflicts.merge(first, second, are_blocks=folder == BLOCKS)
    for number in sorted(merged, reverse=True):  # An outdated grant must not be in force even for a moment.
        for run, events, compared in zip(runs, stored, (first, second)):
            file = event_file(run, person, number, folder)
            if number not in events:
                if not storage.create_bytes(file, merged[number]):
                    return False
                written.append(file)
            elif number in compared and events[number] != merged[number]:
                storage.write_bytes(file, merged[number])
                written.append(file)
    return True


def _repeat_overtaken_deletion(runs: _Pair, tombstone: str, written: Collection[str]) -> None:
    """Request the person's deletion again if it has started since their events were read, and so may miss copies."""
    if any(read_if_present(join(run, tombstone)) is not None for run in runs):
        for identity_id in filter(None, {fields_of(read_if_present(file)).get("identity_id") for file in written}):
            for run in runs:
                deletions.request(Run(run), identity_id)


def _read_events(run: str, person: str, folder: str) -> History:
    files = {
        number: event_file(run, person, number, folder) for number in stored_sequences(run, {person}, folder)[person]
    }
    return {number: data for number, file in files.items() if (data := read_if_present(file)) is not None}


def _add_missing(source: str, target: str, folder: str) -> None:
    """Copy the files of a folder that the target lacks. They never change."""
    if names := {name for name in storage.list_relative(join(source, folder)) if not name.endswith(".partial")}:
        missing = sorted(names.difference(storage.list_relative(join(target, folder))))
        in_parallel(lambda name: _add_file(source, target, f"{folder}/{name}"), missing)


def _add_file(source: str, target: str, name: str) -> None:
    if (data := read_if_present(join(source, name))) is not None:
        storage.create_bytes(join(target, name), data)
