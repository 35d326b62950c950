"""Send a local manifest and its photos into a run that a cluster works on.

    sent.jsonl                   the manifest; a running job picks up changes to it
    sent/<id>/<hash>-<name>      photos, named by their content, so that none is sent twice

Photos of people who have not consented, have withdrawn or were deleted from the run are not sent.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from magicid import storage
from magicid.errors import ManifestError, RecipeError, StorageError
from magicid.people import permission
from magicid.people.lists.consent import GRANTED
from magicid.people.lists.rows import ManifestRow, record
from magicid.people.manifests import read_manifest
from magicid.recipe import Identities
from magicid.runs.directory import SENT_LIST, SENT_PHOTOS, Run
from magicid.schema import Rejected

MOST_GB = 2.0  # of a list's photos
_AT_ONCE = 16  # files on their way
_ELSEWHERE = "or copy the list with its photos to where the cluster reads them, and give that location"


@dataclass
class Sent:
    """What has arrived.

    Attributes:
        location: of the list.
        people, photos: how many.
        rejected: rows that could not be read.
        missing: photos that the list names and this machine does not have.
        held_back: people whose row or consent record denies consent; their photos were not sent.
        deleted: people who were deleted from the run.
        absent: people whom the run's last list had and this one has not.
    """

    location: str
    people: int = 0
    photos: int = 0
    rejected: list[Rejected] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    held_back: list[str] = field(default_factory=list)
    deleted: list[str] = field(default_factory=list)
    absent: list[str] = field(default_factory=list)


def send(people: str, run: str, limits: Identities) -> Sent:
    """Write a list and the photos that it names on this machine into a run; URLs stay as they are.

    Args:
        people: as `read_manifest` takes it.
        run: the run directory, on a location that this machine and the cluster reach.
        limits: say whether somebody without a word on consent is taken.

    Raises:
        ManifestError: the list cannot be read, names nobody, or has more than `MOST_GB` of photos.
        StorageError: the run cannot be written from here.
    """
    rows, rejected = read_manifest(people)
    sent = Sent(storage.join(run, SENT_LIST), rejected=rejected)
    try:
        before = _listed(sent.location)
        refusals = permission.read(run)
        rows = refusals.resolve_rows(rows, before)
        granting = {row.id for row in rows if row.declared_status(required=limits.require_consent) == GRANTED}
        recorded_limits = _limits_of_run(run, limits)
        # Withdrawals take effect at once, even if the rest of the manifest cannot be sent.
        if denying := [row for row in rows if row.id not in granting]:
            permission.note(run, denying, recorded_limits)
        here = {row.id: [_path(photo) for photo in row.photos if "://" not in _path(photo)] for row in rows}
        sent.missing = [photo for photos in here.values() for photo in photos if not _is_readable(photo)]
        _check_size(people, [photo for name in granting for photo in here[name]])
        refusals = permission.note(run, rows, recorded_limits)
        there = storage.file_sizes(storage.join(run, SENT_PHOTOS))
        going = [row for row in rows if not refusals.is_deleted(row.id)]
        sent.held_back = [row.id for row in going if row.id not in granting or refusals.said(row.id) is not None]
        held_back = set(sent.held_back)
        with ThreadPoolExecutor(_AT_ONCE) as pool:
            names = list(pool.map(lambda row: _photos(row, run, there, row.id in held_back), going))
        lines = {row.id: {**record(row), "photos": photos} for row, photos in zip(going, names)}
        for name in before.keys() & lines.keys() - held_back:
            if not {*here[name]}.isdisjoint(sent.missing):  # a photo that went from here is no correction
                lines[name] = before[name]
        refusals = permission.read(run, refusals)  # a person may have been deleted during the upload
        sent.deleted = [row.id for row in rows if refusals.is_deleted(row.id)]
        lines = {name: line for name, line in lines.items() if not refusals.is_deleted(name)}
        if lines != before or not storage.exists(sent.location):
            text = "".join(json.dumps(line) + "\n" for line in lines.values())
            storage.write_bytes(sent.location, text.encode())
        photos = [photo for line in lines.values() for photo in line["photos"]]
        kept = {photo.partition("/")[2] for photo in photos if photo.startswith(f"{SENT_PHOTOS}/")}
        whose = {photo.split("/")[0] for photo in kept}
        replaced = {photo for photo in there.keys() - kept if photo.split("/")[0] in whose}
        folders = set(storage.list_folder(storage.join(run, SENT_PHOTOS))[1])
        for name in replaced | (folders - whose):  # who withdrew, was deleted or left goes as a whole
            storage.remove(storage.join(run, SENT_PHOTOS, name))
    except StorageError as error:
        raise StorageError(f"{people} cannot be sent: {error.problem}", f"{error.action}; {_ELSEWHERE}") from error
    sent.people, sent.photos = len(lines), len(kept)
    sent.absent = sorted(name for name in before.keys() - {row.id for row in rows} if not refusals.is_deleted(name))
    return sent


def _limits_of_run(run: str, requested: Identities) -> Identities:
    """Return the run's stored settings, if any: a stricter command must not turn empty cells into withdrawals."""
    if Run(run).has("recipe.toml"):
        with suppress(RecipeError):  # the job reports it
            return Run(run).recipe().identities
    return requested


def _check_size(people: str, photos: Iterable[str]) -> None:
    size = sum(os.path.getsize(photo) for photo in photos if _is_readable(photo))
    if size > MOST_GB * 1e9:
        problem = f"the photos of {people} have {size / 1e9:.1f} GB, and no more than {MOST_GB:g} GB are sent"
        raise ManifestError(problem, f"give the run fewer people, {_ELSEWHERE}")


def _path(photo: str) -> str:
    return photo.removeprefix("file://")


def _is_readable(photo: str) -> bool:
    return os.path.isfile(photo) and os.access(photo, os.R_OK)


def _listed(location: str) -> dict[str, dict[str, Any]]:
    """The list that was sent before, by id."""
    lines = storage.read_bytes(location).decode().splitlines() if storage.exists(location) else []
    return {str(line["id"]): line for line in map(json.loads, lines)}


def _photos(row: ManifestRow, run: str, there: dict[str, int], held_back: bool) -> list[str]:
    """A person's photos as the sent list names them, relative to it; those that are not `there` are sent."""
    names = []
    for photo in map(_path, row.photos):
        if held_back or not _is_readable(photo):  # the run says what is the matter with them
            names.append(photo)
            continue
        data = Path(photo).read_bytes()
        name = f"{storage.sha256_bytes(data)[:12]}-{re.sub(r'[^A-Za-z0-9._-]+', '-', os.path.basename(photo))[-60:]}"
        if there.get(f"{row.id}/{name}") != len(data):
            storage.write_bytes(storage.join(run, SENT_PHOTOS, row.id, name), data)
        names.append(f"{SENT_PHOTOS}/{row.id}/{name}")
    return names
