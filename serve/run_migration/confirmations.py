"""Records what only the operator can know about a link: that a run is gone, was renamed, or is a copy.

Each function takes the recorded location first, and raises StorageError if the runs contradict the operator.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Collection
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

from magicid import storage
from magicid.errors import StorageError
from magicid.runs import _links
from magicid.runs._links import Links
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from serve.backup import database_copy
from serve.run_migration import accounts
from serve.run_migration.pair import LEASE_S, set_role
from serve.settings import ServeSettings


def confirm_gone(gone: str, settings: ServeSettings) -> None:
    """Unlink a removed or lost run from the run `settings.adapters`. If no active run remains, that one becomes active.

    In that case, the endpoint and the run's job must be stopped.
    """
    run = Run(settings.adapters)
    links = _links.read(run.location)
    gone = _find_recorded_name(gone, links.linked)
    if gone not in links.linked:
        linked = ", ".join(links.linked) or "no other run"
        action = f"give the removed run first, and then this one, which is linked to {linked}"
        raise StorageError(f"{links.location} is not linked to {gone}", action)
    is_at_its_location = _links.location_error(links, run.location) is None
    exists = False
    with suppress(StorageError):  # Its whole storage may be gone.
        exists = _links.is_linked_back(gone, links)
    if exists:
        still_exists = StorageError(f"{gone} still exists, and deletions must reach it", "remove it first")
        raise _links.location_error(links, run.location) or still_exists

    remaining = replace(links, linked={other: None for other in links.linked if other != gone})
    others = [member for member in map(_links.read_stored, remaining.linked) if member]
    if links.role != "active" and not any(member.role == "active" for member in others):
        with ExitStack() as stack:
            stack.callback(Lease.take(run, LEASE_S).release)
            if stores := stack.enter_context(accounts.open_stores(settings)):
                database_copy.check_unused(stores.database)
                accounts.follow(stores, run)
            set_role(run, "active")
    for member in others if is_at_its_location else ():  # A copy must not change the real runs.
        if _links.is_linked_back(member.location, links):
            _links.write(_without(member, gone))
    _links.write(_without(_links.read(run.location), gone), run.location)


def confirm_renamed(recorded: str, run: str, other_locations: Collection[str] = ()) -> None:
    """Let a run follow its links under its new name, and give the linked runs that name.

    Args:
        other_locations: The present locations of the linked runs that were renamed too.
    """
    links = _read_under_other_name(recorded, run)
    location = _links.absolute(run)
    if _holds_run(links.location) and not _is_same_folder(links.location, run):
        action = f"remove it first, or run `{_links.command(links.location, location)} --confirm-copy`"
        raise StorageError(f"{links.location} still exists, so {location} is a copy", action)

    members = {}  # The present location and the links of each linked run, by its recorded location.
    for other in (*links.linked, *map(_links.absolute, other_locations)):
        with suppress(StorageError):  # The error below names the remedies.
            stored = _links.read_stored(other)
            if stored and stored.location in links.linked and {links.location, location} & stored.linked.keys():
                members[stored.location] = (other, stored)
    for missing in sorted(links.linked.keys() - members.keys()):
        raise StorageError(
            f"the linked run {missing} is not reachable from here, and must learn the new name",
            "mount it; if you have renamed it too, add --linked-run with its new name; "
            f"if you have removed it, first run `{_links.command(missing, location)} --confirm-gone`",
        )
    for other, stored in members.values():
        _links.write(replace(stored, linked=_without(stored, links.location).linked | {location: None}), other)
    _links.write(replace(links, location=location, moved_from=tuple(sorted({*links.moved_from, links.location}))))


def confirm_copy(recorded: str, run: str) -> None:
    """Make a copy of a linked run independent and active, without changing any other run."""
    links = _read_under_other_name(recorded, run)
    if _is_same_folder(links.location, run):
        action = f"use that name, or run `{_links.command(links.location, run)} --confirm-renamed`"
        raise StorageError(f"{_links.absolute(run)} is no copy, but another name of {links.location}", action)
    _links.write(Links(_links.absolute(run), base_name=links.base_name))


def _read_under_other_name(recorded: str, run: str) -> Links:
    location = _links.absolute(run)
    links = _links.read_stored(run)
    if links is None or links.location == location:
        raise StorageError(f"{location} has no links under another name", "use it as it is, or correct NEW")
    if _find_recorded_name(recorded, [links.location]) != links.location:
        raise StorageError(f"{location} is recorded as {links.location}", "give that name as OLD")
    return links


def _find_recorded_name(location: str, recorded: Collection[str]) -> str:
    """Return the recorded name that a location stands for, or else its absolute form.

    A symbolic link may have taken the place of a run or of a folder above it, so as few links as possible are followed.
    """
    if "://" not in location.removeprefix("file://"):
        path = Path(os.path.abspath(os.path.expanduser(location.removeprefix("file://"))))
        for parent in reversed(path.parents):
            if (name := str(parent.resolve() / path.relative_to(parent))) in recorded:
                return name
    return _links.absolute(location)


def _holds_run(location: str) -> bool:
    """Return whether a reachable run is recorded under this location."""
    with suppress(StorageError):
        stored = _links.read_stored(location)
        return stored is not None and stored.location == location
    return False


def _is_same_folder(location: str, run: str) -> bool:
    """Return whether a file that is written to the run appears at the location."""
    if not _holds_run(location):
        return False
    probe = f".magicid-write-probe-{uuid.uuid4().hex}"
    storage.write_bytes(storage.join(run, probe), b"")
    try:
        return storage.exists(storage.join(location, probe))
    finally:
        storage.remove(storage.join(run, probe))


def _without(links: Links, other: str) -> Links:
    return replace(links, linked={location: None for location in links.linked if location != other})
