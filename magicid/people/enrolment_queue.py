"""The enrolment queue, through which the endpoint passes people to the training job.

    uploads/<id>/<name>   a photo that a client uploaded
    queue/<id>.json       the person's manifest row, for as long as they are to be trained

The endpoint is the only writer of these files, so it never competes with `magicid submit` or with an operator's
manifest. Every job reads the queue in addition to its manifest. A row with a higher `training_revision` replaces the
person's training, and `cancel` ends it. A person whose row is merely missing waits until it is back.

The ids of enrolled people are random. They therefore reveal nothing, two tenants can never choose the same one, and a
client can reuse its own name for a person after a deletion.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping
from typing import Any

from magicid import storage
from magicid.errors import ManifestError, StorageError
from magicid.people.lists.rows import ManifestRow, read_row
from magicid.runs import commands
from magicid.runs.directory import Run
from magicid.schema import Rejected
from magicid.utils import ids

QUEUE = "queue"
UPLOADS = "uploads"


def new_id() -> str:
    """Return a random identity id for a person who is being enrolled."""
    return f"enrolled-{secrets.token_hex(8)}"


def is_enrolled(identity_id: str) -> bool:
    """Return whether an id has the form that `new_id` returns. Manifests may not use such ids."""
    return ids.is_enrolled(identity_id)


def new_upload_uri(identity_id: str, still_name: str = "") -> str:
    """Return an unused run-relative path for an uploaded photo. Decoders recognise the format by the content.

    Args:
        still_name: The name that the endpoint gave a video's still, by which the job recognises stills of one video.
            It must never be a client's text.
    """
    prefix = f"{still_name}." if still_name else ""
    return f"{UPLOADS}/{identity_id}/{prefix}{secrets.token_hex(8)}"


def put(run: Run, row: Mapping[str, Any]) -> None:
    """Queue a person, or replace their row. Raises StorageError.

    Args:
        row: The columns of a manifest row. Its photo paths are relative to the run.
    """
    storage.write_json(_row_file(run, row["id"]), dict(row))


def remove(run: Run, identity_id: str) -> None:
    """Remove a person's row from the queue, if it is there. Raises StorageError."""
    storage.remove(_row_file(run, identity_id))


def cancel(run: Run, identity_id: str, revision: int) -> None:
    """Remove a person's row, and tell the job to cancel their trainings up to `revision`. Raises StorageError."""
    remove(run, identity_id)  # It goes first, so that no job can read the row after it has dropped the command.
    commands.put(run, commands.CANCEL, identity_id, revision)


class QueueReader:
    """Reads a run's enrolment queue repeatedly. Only the files that have changed are opened again."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._cache: dict[str, tuple[str, ManifestRow | Rejected]] = {}  # id -> (file fingerprint, content)

    def read(self) -> tuple[dict[str, ManifestRow], list[Rejected]]:
        """Return the valid rows by identity id, and the invalid rows. Raises StorageError."""
        current = {}
        for file, fingerprint in sorted(storage.fingerprints(self._run.path(QUEUE)).items()):
            identity_id = file.removesuffix(".json")
            if not is_enrolled(identity_id):  # For example, the file is an unfinished write.
                continue
            if identity_id in self._cache and self._cache[identity_id][0] == fingerprint:
                current[identity_id] = self._cache[identity_id]
            elif content := self._read_row(identity_id):
                current[identity_id] = (fingerprint, content)
        self._cache = current
        rows = {name: content for name, (_, content) in current.items() if isinstance(content, ManifestRow)}
        return rows, [content for _, content in current.values() if isinstance(content, Rejected)]

    def _read_row(self, identity_id: str) -> ManifestRow | Rejected | None:
        """Read one row. Return None if its file was removed after it was listed."""
        try:
            columns = json.loads(storage.read_bytes(_row_file(self._run, identity_id)))
            photos = [self._run.path(photo) for photo in columns["photos"]]
            return read_row({**columns, "id": identity_id, "photos": photos}, None)
        except StorageError as error:
            if storage.is_missing(error):
                return None
            raise
        except (ManifestError, ValueError, KeyError, TypeError) as error:
            problem = f"{QUEUE}/{identity_id}.json is damaged: {getattr(error, 'problem', error)}"
            return Rejected("identity", identity_id, problem, "a running endpoint writes it again")


def _row_file(run: Run, identity_id: str) -> str:
    return run.path(QUEUE, f"{identity_id}.json")
