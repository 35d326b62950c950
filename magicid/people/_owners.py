"""Keeps a manifest from changing the people of another owner. All manifests of a run share one set of ids.

Functions raise StorageError.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from magicid import storage
from magicid.errors import ManifestError, StorageError
from magicid.people._sent_manifests import SentManifest, read_all
from magicid.people.images.photo_choice import SAMPLE_PHOTOS
from magicid.people.lists import photo_files
from magicid.people.lists.consent import GRANTED, WITHDRAWN
from magicid.people.lists.rows import DEFAULT_OWNER, ManifestRow
from magicid.people.lists.zipped_photos import expand_archives
from magicid.people.privacy import permission, same_photos
from magicid.people.privacy.consent import record_manifest
from magicid.people.video_stills._listed_videos import file_sha256, is_video
from magicid.recipe import Identities
from magicid.runs import _inherited
from magicid.runs._manifest_keys import is_same_manifest, manifest_key
from magicid.runs.directory import SENT_PHOTOS, Run
from magicid.runs.lifecycle import Record
from magicid.schema import Rejected
from magicid.storage._quoting import as_argument
from magicid.utils import ids
from magicid.utils._threads import in_parallel

_MAX_LISTED = 20
_NOT_RECORDED = "; the row's withdrawal was therefore not recorded"
_MAX_PHOTO_BYTES = 200e6  # The driver reads these files, so their size is bounded.


def is_from_manifest(record: Record, key: str, owners: Collection[str]) -> bool:
    """Return whether a person came from the manifest with this key and these owners. Old records have no key."""
    return is_same_manifest(record.manifest, key) if record.manifest else record.owner in owners


def in_uploads(uploads: Iterable[SentManifest]) -> dict[str, str]:
    """Return the owners of these manifests' people, by lower-cased id."""
    return {ids.key(name): owner for upload in uploads for name, owner in upload.owners.items()}


def admit(
    run: Run, rows: Sequence[ManifestRow], key: str, records: Mapping[str, Record]
) -> tuple[list[ManifestRow], list[Rejected]]:
    """Separate a manifest's rows that may be applied from those whose id is not the manifest's to use.

    Args:
        key: The `manifest_key` of the location at which the job reads the manifest, or "" for a new upload.
        records: The run's ledger.
    """
    reserved = "ids of this form are reserved for people who are enrolled over HTTP"
    enrolled = [_skipped(row, reserved, "give the row another id") for row in rows if ids.is_enrolled(row.id)]
    listed = [row for row in rows if not ids.is_enrolled(row.id)]
    accepted, conflicts = split(run, listed, _fixed_owners(run, listed, key, records))
    return accepted, enrolled + conflicts


def split(run: Run, rows: Iterable[ManifestRow], owners: Mapping[str, str]) -> tuple[list[ManifestRow], list[Rejected]]:
    """Separate the rows that may be applied from those whose id has another owner.

    A withdrawal applies to the person with that id if it names no owner or has one of their photos. Its row then gets
    their owner.
    """
    accepted = []
    conflicts = []
    for row in rows:
        owner = owners.get(ids.key(row.id), row.owner)
        is_withdrawal = row.declared_status(required=False) == WITHDRAWN
        if owner == row.owner:
            accepted.append(row)
        elif is_withdrawal and (row.owner == DEFAULT_OWNER or _has_stored_photo(run, row)):
            accepted.append(replace(row, owner=owner))
        else:
            problem = f"{row.id} belongs to the owner {owner!r} in this run, not to {row.owner!r}"
            conflicts.append(_skipped(row, problem, "give your person another id, or correct the column owner"))
    return accepted, conflicts


def record_denials(run: Run, rows: Iterable[ManifestRow], limits: Identities) -> list[ManifestRow]:
    """Record only the admitted rows that do not grant consent, and return them."""
    denying = [row for row in rows if row.declared_status(required=limits.require_consent) != GRANTED]
    if denying:
        record_manifest(run.location, denying, limits)
    return denying


def skipped_error(skipped: Sequence[Rejected]) -> ManifestError:
    """Return the error for a submission that cannot continue without these rows."""
    more = f"; {len(skipped) - _MAX_LISTED} more rows are skipped" if len(skipped) > _MAX_LISTED else ""
    return ManifestError("; ".join(row.problem for row in skipped[:_MAX_LISTED]) + more, skipped[0].action)


def withdrawal_error(run: Run, skipped: Iterable[Rejected]) -> ManifestError | None:
    """Return the error with which a command ends if it has skipped the withdrawal of a person who is still allowed."""
    names = sorted({row.name for row in skipped if row.problem.endswith(_NOT_RECORDED)})
    if not names:
        return None
    refusals = permission.read(run.location, only=names)

    def has_withdrawn(name: str) -> bool:
        event = refusals.latest_event(name)
        return refusals.is_deleted(name) or (event is not None and event.denies)

    if not (allowed := " ".join(name for name in names if not has_withdrawn(name))):
        return None
    withdraw = f"magicid identities withdraw {allowed} --run {as_argument(run.location)}"
    return ManifestError(
        f"the withdrawal of {allowed} was not recorded, because that id belongs to another owner or to an enrolment",
        f"if the run's person has withdrawn, run `{withdraw}`; otherwise remove the row",
    )


def _skipped(row: ManifestRow, problem: str, action: str) -> Rejected:
    return Rejected("identity", row.id, problem + (_NOT_RECORDED if row.denies_consent else ""), action)


def _fixed_owners(run: Run, rows: Sequence[ManifestRow], key: str, records: Mapping[str, Record]) -> dict[str, str]:
    """Return the owners of other manifests' people, of people whose training has started, and of imported adapters."""
    owners = in_uploads(
        upload for upload in read_all(run) if not is_same_manifest(manifest_key(run, run.path(upload.name)), key)
    )
    named = {row.owner for row in rows}
    owners |= {ids.key(name): each.owner for name, each in records.items() if not is_from_manifest(each, key, named)}
    started = {ids.key(name): record.owner for name, record in records.items() if record.row_sha256 or record.adapter}
    # A manifest can always stop its own people, whatever their rows now say about the owner.
    granting = {ids.key(row.id) for row in rows if not row.denies_consent}
    owners |= {name: owner for name, owner in started.items() if name in granting}
    return owners | _of_adapters(run, {ids.key(row.id) for row in rows} - started.keys())


def _of_adapters(run: Run, wanted: Collection[str]) -> dict[str, str]:
    """Return the owners of the published adapters with these lower-cased ids."""

    def owner_of(name: str) -> str:
        manifests = storage.list_files(run.path("adapters", name), "/manifest.json")
        with suppress(ValueError, AttributeError):  # A damaged adapter must not keep the other rows from being read.
            return str(json.loads(storage.read_bytes(manifests[0])).get("owner") or "") if manifests else ""
        return ""

    names = [name for name in storage.list_names(run.path("adapters")) if ids.key(name) in wanted]
    return {ids.key(name): owner for name, owner in zip(names, in_parallel(owner_of, names)) if owner}


@photo_files.reusing_archives()
def _has_stored_photo(run: Run, row: ManifestRow) -> bool:
    """Return whether one of a row's files was checked or uploaded for the run's person with that id."""
    inherited = _inherited.read(run.location, row.id).photo_sources.values()
    hashes = same_photos.photos_of(run, row.id).union(*inherited)
    uploaded = tuple(name[:12] for name in storage.list_names(run.path(SENT_PHOTOS, row.id)))  # Their hashes' starts.
    with suppress(ManifestError, StorageError):
        row = expand_archives(row)
    for photo in row.photos[:SAMPLE_PHOTOS] if hashes or uploaded else ():
        with suppress(StorageError):  # People's files are often deleted when they withdraw.
            if is_video(photo) or photo_files.file_size(photo) <= _MAX_PHOTO_BYTES:
                sha256 = file_sha256(photo)
                if sha256 in hashes or sha256.startswith(uploaded):
                    return True
    return False
