"""Commands that cancel, retry or retrain an identity. They are stored as files in the run directory.

The job's driver applies them while it is running, or when it next starts.
"""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from magicid import storage
from magicid.errors import StorageError
from magicid.runs._command_rules import CANCEL as CANCEL
from magicid.runs._command_rules import RETRAIN as RETRAIN
from magicid.runs._command_rules import RETRY as RETRY
from magicid.runs._command_rules import VALID_STATES, find_targets
from magicid.runs._command_rules import accepts as accepts
from magicid.runs.directory import Run
from magicid.runs.ledger import Record


@dataclass(frozen=True)
class Command:
    """A pending command for one identity. The driver removes the file at `location` after applying it.

    Attributes:
        revision: The last training that the command concerns, so that it spares a later one. None means any.
    """

    action: str
    identity_id: str
    location: str
    revision: int | None = None


def send(run: Run, action: str, identity_ids: Sequence[str]) -> list[Record]:
    """Queue a `cancel`, `retry` or `retrain` command for each identity, and return their current status records.

    If the command is invalid for any of the identities, no command is queued.

    Raises:
        IdentityError: an id is unknown, or its state does not allow the action.
        StorageError: the run cannot be read or written.
    """
    targets = find_targets(run, action, identity_ids)
    for record in targets:
        put(run, action, record.identity_id)
    return targets


def put(run: Run, action: str, identity_id: str, revision: int | None = None) -> None:
    """Queue one command without checking the identity's state. Raises StorageError."""
    content = {"action": action, "identity_id": identity_id, "revision": revision, "at": time.time()}
    storage.write_json(run.path("commands", f"{time.time_ns():020d}-{uuid.uuid4().hex[:8]}.json"), content)


def pending(run: Run) -> Iterator[Command]:
    """Yield the commands that have not been applied, oldest first.

    Invalid files are removed. Files that cannot be read now are left for the next call.

    Raises:
        StorageError: the commands cannot be listed.
    """
    for location in storage.list_files(run.path("commands"), ".json"):
        try:
            content = storage.read_bytes(location)
        except StorageError:
            continue
        try:
            fields = json.loads(content)
            revision = int(fields["revision"]) if fields.get("revision") else None
            command = Command(str(fields["action"]), str(fields["identity_id"]), location, revision)
        except ValueError, KeyError, TypeError, AttributeError:
            command = Command("", "", location)
        if command.action in VALID_STATES:
            yield command
        else:
            storage.remove(location)
