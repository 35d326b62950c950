"""Keeps the manifests that were uploaded to a run apart, and decides which of them a new upload replaces.

    sent.jsonl, sent-2.jsonl, ...    one file per manifest
    sent-<name>.jsonl                a manifest to which the user has given a name
    sent-origins.json                the `Origin` of each file; earlier versions of magicid stored none

A replacement drops the people whom it omits, with their photos. An upload therefore replaces only the same file's
earlier upload, one whose people it all lists, or one that the user names.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import socket
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any

from magicid import storage
from magicid.errors import ManifestError, StorageError
from magicid.people.lists.rows import DEFAULT_OWNER, ManifestRow
from magicid.runs._manifest_keys import is_same_manifest, manifest_key
from magicid.runs.directory import SENT_LIST, SENT_PHOTOS, Run
from magicid.runs.lifecycle import Record

FILE_NAME = re.compile(r"sent(-[\w-]{1,64})?\.jsonl", re.ASCII)
_NUMBERED = re.compile(r"sent(-\d+)?\.jsonl")
_ORIGINS = "sent-origins.json"

Lines = dict[str, dict[str, Any]]  # The JSON rows of a manifest, by id.


@dataclass(frozen=True)
class Origin:
    """Identifies a local manifest. `place` hashes its host and absolute path. Only 0.9.0 needs `file_name`."""

    place: str
    file_name: str

    @classmethod
    def of(cls, location: str) -> Origin:
        path = os.path.abspath(location)
        return cls(storage.sha256_json([socket.gethostname(), path]), storage.sha256_json(os.path.basename(path)))


@dataclass(frozen=True)
class SentManifest:
    """An uploaded manifest. `name` is its file in the run."""

    name: str
    origin: Origin | None = None
    lines: Lines = field(default_factory=dict)

    @property
    def owners(self) -> dict[str, str]:
        """The owner of each person, by id."""
        return _owners_of(self.lines)


def read_all(run: Run) -> list[SentManifest]:
    """Read the run's uploaded manifests, oldest first. Raises StorageError."""
    names = sorted(filter(FILE_NAME.fullmatch, storage.list_names(run.location)), key=lambda name: (len(name), name))
    origins = {name: Origin(**fields) for name, fields in _read_origins(run).items()}
    return [SentManifest(name, origins.get(name), _read_lines(run, name)) for name in names]


def file_name_of(upload_as: str) -> str:
    """Return the file for the user's name of an upload, which may be the file's name. Raises ManifestError."""
    for name in (upload_as, f"sent-{upload_as}.jsonl"):
        if FILE_NAME.fullmatch(name):
            return name
    action = "use up to 64 letters, digits, - and _, or an earlier upload's name, such as sent-2.jsonl"
    raise ManifestError(f"{upload_as!r} cannot be the name of an upload", action)


def find_replaced(
    manifests: Sequence[SentManifest], origin: Origin, rows: Collection[ManifestRow], name: str = ""
) -> list[SentManifest]:
    """Return the upload with this file name, and then the same file's earlier upload, as far as they apply.

    The same file counts as another manifest if it now has only other people of other owners, or if the user has given
    the two uploads different names.

    Raises:
        ManifestError: The named upload has people whom the rows omit, and none of the rows' owners.
    """
    people = {row.id for row in rows}
    owners = {row.owner for row in rows}
    found = [next((each for each in manifests if each.name == name), SentManifest(name))] if name else []
    if found and found[0].lines.keys() - people and owners.isdisjoint(found[0].owners.values()):
        raise ManifestError(f"the upload {name} holds only other owners' people", "choose another --upload-as")
    for manifest in manifests:
        is_related = not people.isdisjoint(manifest.lines) or not owners.isdisjoint(manifest.owners.values())
        is_exempt = name and (manifest.name == name or not _NUMBERED.fullmatch(manifest.name))
        if manifest.origin == origin and not is_exempt and (is_related or not manifest.lines):
            return [*found, manifest]
    return found


def is_superseded(run: Run, name: str) -> bool:
    """Return whether an empty manifest was emptied by a later upload, and not by a fault. Raises StorageError."""
    return run.has(_ORIGINS) and name not in _read_origins(run)


def find_covered(manifests: Iterable[SentManifest], lines: Lines) -> SentManifest | None:
    """Return an upload whose people are all in `lines`, with the same owners. A named one is left to its sender."""
    owners = _owners_of(lines).items()
    unnamed = (manifest for manifest in manifests if _NUMBERED.fullmatch(manifest.name))
    return next((manifest for manifest in unnamed if manifest.lines and manifest.owners.items() <= owners), None)


def find_omitted(manifests: Iterable[SentManifest], lines: Lines, listed: Collection[str]) -> dict[str, list[str]]:
    """Return the people with uploaded photos who are not `listed`, for each upload that shares a person with `lines`.

    Only the people of the new upload's own owners count.
    """
    owners = set(_owners_of(lines).values())
    omitted = {
        manifest.name: sorted(
            name
            for name, owner in manifest.owners.items()
            if owner in owners and name not in listed and uploaded_photos([{name: manifest.lines[name]}])
        )
        for manifest in manifests
        if not lines.keys().isdisjoint(manifest.lines)
    }
    return {name: people for name, people in omitted.items() if people}


def uploaded_photos(manifests: Iterable[Lines]) -> set[str]:
    """Return `<id>/<file name>` for each uploaded photo that these manifests refer to."""
    photos = (photo for lines in manifests for line in lines.values() for photo in line.get("photos", ()))
    return {photo.partition("/")[2] for photo in photos if photo.startswith(f"{SENT_PHOTOS}/")}


def new(run: Run, manifests: Iterable[SentManifest], records: Mapping[str, Record], lines: Lines) -> SentManifest:
    """Return an empty manifest with the first free name.

    A restored run has a ledger but no uploaded manifests, so a name stays reserved for the people who had it.
    """
    stored = {manifest.name for manifest in manifests}
    reserved = {record.manifest for record in records.values()}
    reserved -= {records[name].manifest for name in lines if name in records}

    def is_free(name: str) -> bool:
        key = manifest_key(run, run.path(name))
        return name not in stored and not any(is_same_manifest(key, other) for other in reserved)

    names = itertools.chain([SENT_LIST], (f"sent-{number}.jsonl" for number in itertools.count(2)))
    return SentManifest(next(filter(is_free, names)))


def write(run: Run, previous: SentManifest, origin: Origin | None, lines: Lines) -> None:
    """Replace a manifest, unless it is unchanged. The caller must hold the rewrite lock. Raises StorageError."""
    if origin != previous.origin:
        others = {name: fields for name, fields in _read_origins(run).items() if name != previous.name}
        storage.write_json(run.path(_ORIGINS), others | ({previous.name: asdict(origin)} if origin else {}))
    if lines != previous.lines or not run.has(previous.name):
        text = "".join(json.dumps(line) + "\n" for line in lines.values())
        storage.write_bytes(run.path(previous.name), text.encode())


def _owners_of(lines: Lines) -> dict[str, str]:
    return {name: line.get("owner", DEFAULT_OWNER) for name, line in lines.items()}


def _read_origins(run: Run) -> dict[str, dict[str, str]]:
    return dict(storage.read_json(run.path(_ORIGINS))) if run.has(_ORIGINS) else {}


def _read_lines(run: Run, name: str) -> Lines:
    with suppress(ValueError, KeyError, TypeError):
        return {str(line["id"]): line for line in map(json.loads, storage.read_bytes(run.path(name)).splitlines())}
    problem = f"the uploaded manifest {storage.public_name(run.path(name))} is damaged"
    raise StorageError(problem, "remove that file, and submit its manifest again")
