"""Links the runs of a migration, which hold the same people until the operator removes all but one.

Each run's `migration.json` names all the others. Only `magicid migrate` and a restore write it. Every denial and
deletion follows these links (`magicid.people.privacy._linked_denials`). Readers of permissions do not, so a run keeps
serving while a linked one is unavailable, and is complete when that one is removed. Functions raise StorageError.

No file shows whether a missing run was removed or is only out of sight, or whether a run under another name is the same
run or a copy. Both cases are therefore errors until the operator decides (`serve.run_migration.confirmations`).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

from pydantic import TypeAdapter, ValidationError

from magicid import storage
from magicid.errors import StorageError
from magicid.storage._quoting import as_argument
from magicid.storage._single_files import read_if_present

FILE = "migration.json"
FOLDER = "migration"  # It holds the lease of the command that copies into the run, and the hashes of its copies.

Role = Literal["active", "successor", "standby", "leaving"]


@dataclass(frozen=True)
class Links:
    """A run's part in its migrations.

    Attributes:
        location: The run's own `absolute` location. The run follows its links only under this name.
        role: Only the `active` run is served. Jobs also train in a `successor`. A `standby` run is a move's target or
            was left by a switch, and a run is `leaving` during that switch.
        linked: The other runs' locations. The values are unused, but version 0.9.0 needs a mapping.
        generation: A number that a move keeps and a successor raises.
        base_name: The start of the model names that clients use, if the run has inherited one.
        moved_from: The run's earlier locations, which its delivered batches still name.
    """

    location: str
    role: Role = "active"
    linked: dict[str, int | None] = field(default_factory=dict)
    generation: int = 0
    base_name: str = ""
    moved_from: tuple[str, ...] = ()


class LinkError(StorageError):
    """A run cannot reach a linked run, or may not follow its links. Its action names the remedy."""


_LINKS = TypeAdapter(Links)


def absolute(location: str) -> str:
    """Return a location without credentials, in a form that does not depend on the working directory."""
    location = location.removeprefix("file://")
    return (
        storage.public_name(location).rstrip("/") if "://" in location else str(Path(location).expanduser().resolve())
    )


def read_stored(run: str) -> Links | None:
    """Return the content of a run's file, or None if it has never taken part in a migration."""
    file = storage.join(run, FILE)
    data = read_if_present(file)
    try:
        return None if data is None else _LINKS.validate_json(data)
    except ValidationError as error:
        raise StorageError(f"{storage.public_name(file)} is damaged", "put it back with `magicid restore`") from error


def read(run: str) -> Links:
    """Return a run's links. Their `location` differs from the run's if the run was renamed or copied."""
    return read_stored(run) or Links(absolute(run))


def write(links: Links, run: str = "") -> None:
    """Store the links in their run. `run` is its location, if that may differ from the recorded one."""
    linked = dict.fromkeys(links.linked, 0)  # Version 0.9.0 takes None for the mark of a removed run.
    storage.write_json(storage.join(run or links.location, FILE), asdict(links) | {"linked": linked})


def for_others[T](run: str, action: Callable[[str], T]) -> list[T]:
    """Call `action` with each linked run, and return the results.

    Raises:
        LinkError: The run is not at its recorded location, and no run was visited. Or a linked run is unreachable or
            its action failed, and the remaining runs were still visited.
    """
    links = read(run)
    if error := location_error(links, run):
        raise error
    results = []
    errors = []
    for other in links.linked:
        try:
            if not is_linked_back(other, links):
                problem = f"{other}, which holds the same people as {links.location}, is not reachable from here"
                raise StorageError(problem, "mount it and repeat this")
            results.append(action(other))
        except StorageError as cause:
            errors.append(cause if isinstance(cause, LinkError) else _link_error(cause, other, links))
    if errors:
        raise errors[0]
    return results


def _link_error(error: StorageError, other: str, links: Links) -> LinkError:
    gone = f"if you have removed or lost {other}, run `{command(other, links.location)} --confirm-gone`"
    renamed = f"if you have renamed it, run `{command(other, 'NEW_NAME')} --confirm-renamed`"
    linked = LinkError(error.problem, f"{gone}; {renamed}; otherwise {error.action}")
    linked.__cause__ = error.__cause__  # It says whether a retry may succeed.
    return linked


def location_error(links: Links, run: str) -> LinkError | None:
    """Return an error if a linked run is used under another name than its recorded one."""
    location = absolute(run)
    if not links.linked or links.location == location:
        return None
    migrate = command(links.location, location)
    return LinkError(
        f"{location} is linked to other runs under the name {links.location}",
        f"use that name; if you have renamed the run, run `{migrate} --confirm-renamed`; "
        f"if this is a copy that must not change the other runs, run `{migrate} --confirm-copy`",
    )


def others(run: str) -> list[str]:
    """Return the linked runs. Raises like `for_others`."""
    return for_others(run, str)


def is_linked_back(other: str, links: Links) -> bool:
    """Return whether the run at `other` names the run of `links` too. An unrelated run may have taken its place."""
    stored = read_stored(other)
    return stored is not None and stored.location == other and links.location in stored.linked


def are_copies(run: str, other: str) -> bool:
    """Return whether two linked runs come from a move, so that they have the same recipe and adapters."""
    return read(run).generation == read(other).generation


def find_active(links: Links) -> str | None:
    """Return the linked run that is active, if it can be reached."""
    for other in links.linked:
        with suppress(StorageError):
            if (stored := read_stored(other)) and stored.role == "active":
                return other
    return None


def locations_of(run: str) -> set[str]:
    """Return a run's location, and those from which it has moved."""
    return {absolute(run), *read(run).moved_from}


def reject_standby(run: str) -> None:
    """Raise StorageError for a standby run, whose adapters may be outdated and whose changes would be lost."""
    links = read(run)
    if links.role in ("standby", "leaving"):
        raise inactive_error(links, run)


def inactive_error(links: Links, run: str) -> StorageError:
    """Return the error for the use of a run to which the operator has not switched."""
    if error := location_error(links, run):
        return error
    other = (next(iter(links.linked)) if len(links.linked) == 1 else find_active(links)) or "ACTIVE_RUN"
    migrate = command(other, links.location)
    return StorageError(
        f"{links.location} is not the active run of its migration",
        f"use {other}, or stop the endpoint and run `{migrate} --switch`; "
        f"if that run is lost, run `{migrate} --confirm-gone`",
    )


def command(old: str, new: str) -> str:
    """Return the command that migrates one run to another, for a message."""
    return f"magicid migrate {as_argument(old)} {as_argument(new)}"
