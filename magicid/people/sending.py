"""Upload a local manifest and its photos into a run directory, where a cluster can read them.

    sent.jsonl, sent-2.jsonl     one file per manifest (`_sent_manifests`); its running job picks up changes to it
    sent/<id>/<hash>-<name>      photos, named by their content, so that none is sent twice, each beside its mask

Photos of people who have not consented, have withdrawn or were deleted from the run are not sent.
A zip archive is not sent either, only the photos in it. Of a video, only its stills are sent, named by its hash.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from typing import Any

from magicid import storage
from magicid.errors import ManifestError, StorageError
from magicid.people import _consent_columns, _owners, _sent_manifests
from magicid.people._sent_manifests import Lines, Origin, SentManifest, uploaded_photos
from magicid.people.captioning._unused_captions import unused_caption_warning
from magicid.people.lists import photo_files
from magicid.people.lists.consent import GRANTED
from magicid.people.lists.mask_files import mask_location
from magicid.people.lists.rows import ManifestRow, record
from magicid.people.privacy import permission
from magicid.people.video_stills._listed_videos import is_video
from magicid.people.video_stills._row_stills import replace_files
from magicid.people.video_stills._sent_stills import ESTIMATED_BYTES, StillSender
from magicid.recipe import Identities, Recipe
from magicid.runs import _links, layout, ledger
from magicid.runs._manifest_keys import manifest_key
from magicid.runs._stored_recipe import read_stored_recipe
from magicid.runs.directory import SENT_PHOTOS, Run
from magicid.runs.lock import hold_rewrite_lock
from magicid.schema import Rejected
from magicid.utils import ids

MOST_GB = 2.0  # The maximum total size of a manifest's local photos.
_UPLOAD_THREADS = 16
_ALTERNATIVE_ACTION = "or copy the manifest and its photos to storage that the cluster can read, and pass that location"
_log = logging.getLogger(__name__)


@dataclass
class Sent:
    """The result of uploading a manifest.

    Attributes:
        location: The location of the uploaded manifest.
        people: The number of people in it.
        photos: The number of uploaded photos that it refers to.
        rejected: The rows that could not be read, or whose id belongs to another owner. Their earlier rows stay.
        missing: The photos that are listed in the manifest but are missing or unreadable on this machine.
        held_back: The people whose row or consent record denies consent. Their photos were not sent.
        deleted: The people who were deleted from the run.
        absent: The people who were in the previous upload of this manifest but are no longer in it.
        left_behind: For each earlier upload that this one overlaps but has not replaced, the same owners' people whom
            it omits. Their photos stay in the run.
    """

    location: str
    people: int = 0
    photos: int = 0
    rejected: list[Rejected] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    held_back: list[str] = field(default_factory=list)
    deleted: list[str] = field(default_factory=list)
    absent: list[str] = field(default_factory=list)
    left_behind: dict[str, list[str]] = field(default_factory=dict)


def send(people: str, run: str, limits: Identities, recipe: Recipe | None = None, upload_as: str = "") -> Sent:
    """Copy a manifest and its local photos into a run. Photos that are given as URLs are not copied.

    A corrected manifest replaces its previous upload. The rows and photos of all other manifests stay.

    Args:
        people: The location of the manifest file, or of a folder with one photo folder per person.
        run: The run directory, on storage that both this machine and the cluster can reach.
        limits: The identity settings, which say whether a row needs a consent reference.
        recipe: Its face models choose the stills of videos, unless the run has a stored recipe.
        upload_as: A name for the upload, which then replaces the earlier upload of that name.

    Raises:
        ManifestError: The manifest is unreadable or empty, it lacks a required consent column, all of its ids belong to
            other owners, or its local photos total more than `MOST_GB` gigabytes. Or it was uploaded, but one of its
            withdrawals could not be applied.
        StorageError: This machine cannot write to the run.
    """
    sent = upload(people, run, limits, recipe, upload_as)
    if error := _owners.withdrawal_error(Run(run), sent.rejected):
        raise error
    return sent


def upload(people: str, run: str, limits: Identities, recipe: Recipe | None = None, upload_as: str = "") -> Sent:
    """Do the same as `send`, for a caller that reports the withdrawals in the result's `rejected` rows itself."""
    name = _sent_manifests.file_name_of(upload_as) if upload_as else ""
    try:
        return _send(people, name, Run(run), limits, recipe)
    except StorageError as error:
        raise StorageError(
            f"{people} cannot be sent: {error.problem}", f"{error.action}; {_ALTERNATIVE_ACTION}"
        ) from error


@dataclass(frozen=True)
class _Manifest:
    """A local manifest. `upload_name` is the file that the user has chosen for it in the run, if any."""

    location: str
    upload_name: str
    rows: list[ManifestRow]
    rejected: list[Rejected]

    def find_replaced(self, uploads: list[SentManifest]) -> list[SentManifest]:
        return _sent_manifests.find_replaced(uploads, Origin.of(self.location), self.rows, self.upload_name)

    def may_list(self, name: str) -> bool:
        """Return whether a rejected row is, or may be, this person's. A mistake in a row is no request to drop it."""
        return any(
            ids.key(row.name) == ids.key(name) or not re.fullmatch(layout.ID_PATTERN, row.name) for row in self.rejected
        )


def _send(people: str, upload_name: str, run: Run, limits: Identities, recipe: Recipe | None) -> Sent:
    uploads = _sent_manifests.read_all(run)
    known = {name: line for earlier in uploads for name, line in earlier.lines.items()}
    # A command with a stricter `require_consent` than the run's must not record empty cells as withdrawals.
    stored_recipe = read_stored_recipe(run.location)
    recorded_limits = stored_recipe.identities if stored_recipe else limits
    rows, unreadable = _consent_columns.read_rows(people, permission.read(run.location), known, recorded_limits)
    manifest = _Manifest(people, upload_name, rows, unreadable)
    replaced = manifest.find_replaced(uploads)
    known |= {name: line for earlier in replaced for name, line in earlier.lines.items()}
    keys = " ".join(manifest_key(run, run.path(earlier.name)) for earlier in replaced)
    rows, skipped = _owners.admit(run, manifest.rows, keys, ledger.read(run))
    if skipped and not rows:
        raise _owners.withdrawal_error(run, skipped) or _owners.skipped_error(skipped)
    manifest = replace(manifest, rejected=skipped + manifest.rejected)
    granting = {row.id for row in rows if row.declared_status(required=limits.require_consent) == GRANTED}
    # Withdrawals take effect at once, even if the rest of the manifest cannot be sent.
    _owners.record_denials(run, rows, recorded_limits)
    _links.reject_standby(run.location)

    local_photos = {row.id: [_path(photo) for photo in row.photos if "://" not in _path(photo)] for row in rows}
    sizes = {photo: size for photos in local_photos.values() for photo, size in _local_sizes(photos).items()}
    missing = [photo for photos in local_photos.values() for photo in photos if sizes[photo] is None]
    _check_size(people, sum(sizes[photo] or 0 for name in granting for photo in local_photos[name]))
    refusals = permission.note(run.location, rows, recorded_limits)
    uploaded_sizes = storage.file_sizes(run.path(SENT_PHOTOS))
    active_rows = [row for row in rows if not refusals.is_deleted(row.id)]
    held_back = {row.id for row in active_rows if row.id not in granting or refusals.denial_reason(row.id) is not None}
    stills = StillSender(run, stored_recipe or recipe, known, uploaded_sizes)
    with ThreadPoolExecutor(_UPLOAD_THREADS) as pool:
        uploaded = pool.map(
            lambda row: _upload_row(row, run.location, uploaded_sizes, stills, row.id in held_back), active_rows
        )
        # The job needs these columns, even if all rows are withdrawals without any photos or references.
        required = {"consent": None} if recorded_limits.require_consent else {}
        lines: dict[str, dict[str, Any]] = {
            row.id: {"id": row.id} | required | record(row) | {"photos": row.photos} for row in uploaded
        }
    for name in known.keys() & lines.keys() - held_back:
        # If a local photo has gone missing or cannot be read, keep the row that was uploaded before.
        unsent = {photo for photo in lines[name]["photos"] if not is_video(photo)}
        if any(sizes[photo] is None or photo in unsent for photo in local_photos[name]):
            lines[name] = known[name]

    # A person with a rejected row, or whom only this command's recipe holds back, has not asked for any removal.
    in_doubt = {ids.key(row.name) for row in manifest.rejected} | set(map(ids.key, held_back))
    listed = {row.id for row in rows if ids.key(row.id) not in in_doubt or refusals.denial_reason(row.id) is not None}
    try:
        with hold_rewrite_lock(run):  # Deletions and other submissions rewrite the uploaded manifests too.
            refusals = permission.read(run.location, refusals)  # a person may have been deleted during the upload
            sent = _store_manifest(run, manifest, rows, lines, refusals)
    except ManifestError:
        _remove_unused_photos(run, listed, refusals)
        raise
    _remove_unused_photos(run, listed | set(sent.absent), refusals)
    return replace(
        sent,
        rejected=manifest.rejected,
        missing=missing,
        held_back=[row.id for row in rows if row.id in held_back],
        deleted=[row.id for row in rows if refusals.is_deleted(row.id)],
    )


def _store_manifest(
    run: Run, manifest: _Manifest, rows: Collection[ManifestRow], lines: Lines, refusals: permission.Refusals
) -> Sent:
    """Write the lines over the uploads that they replace, or into a new file.

    Raises:
        ManifestError: Another owner took one of the ids while the photos were uploaded.
    """
    uploads = _sent_manifests.read_all(run)
    replaced = manifest.find_replaced(uploads) or [
        _sent_manifests.find_covered(uploads, lines) or _sent_manifests.new(run, uploads, ledger.read(run), lines)
    ]
    others = [earlier for earlier in uploads if earlier not in replaced]
    if conflicts := _owners.split(run, rows, _owners.in_uploads(others))[1]:
        raise _owners.skipped_error(conflicts)

    previous = {name: line for earlier in replaced for name, line in earlier.lines.items()}
    kept = {name: line for name, line in previous.items() if name not in lines and manifest.may_list(name)}
    lines = {name: line for name, line in (lines | kept).items() if not refusals.is_deleted(name)}
    target, *superseded = replaced
    _sent_manifests.write(run, target, Origin.of(manifest.location), lines)
    for earlier in superseded:  # The empty file shows a migration that the manifest was not lost.
        _sent_manifests.write(run, earlier, None, {})
    return Sent(
        run.path(target.name),
        people=len(lines),
        photos=len(uploaded_photos([lines])),
        absent=sorted(name for name in previous.keys() - lines.keys() if not refusals.is_deleted(name)),
        left_behind=_sent_manifests.find_omitted(others, lines, {*lines, *(row.id for row in manifest.rows)}),
    )


def _remove_unused_photos(run: Run, own: set[str], refusals: permission.Refusals) -> None:
    """Remove the photos of the `own` people that no manifest lists, and all their photos if they are denied.

    Other people's unlisted photos stay unless the person is denied, because another submission may be uploading them.
    """
    kept = uploaded_photos(earlier.lines for earlier in _sent_manifests.read_all(run))
    kept_ids = {photo.partition("/")[0] for photo in kept}
    folders = set(storage.list_folder(run.path(SENT_PHOTOS))[1])
    denied = {name for name in folders if refusals.denial_reason(name) is not None}
    unused_folders = (denied & own) | ((folders - kept_ids) & (own | denied))
    remaining = own - unused_folders
    unlisted = storage.file_sizes(run.path(SENT_PHOTOS)).keys() - kept - set(map(mask_location, kept))
    for name in unused_folders | {photo for photo in unlisted if photo.partition("/")[0] in remaining}:
        storage.remove(run.path(SENT_PHOTOS, name))


def _check_size(people: str, size: int) -> None:
    if size > MOST_GB * 1e9:
        problem = f"the photos of {people} total {size / 1e9:.1f} GB, but the upload limit is {MOST_GB:g} GB"
        raise ManifestError(problem, f"submit fewer people, {_ALTERNATIVE_ACTION}")


def _path(photo: str) -> str:
    return photo.removeprefix("file://")


@photo_files.reusing_archives()
def _local_sizes(photos: list[str]) -> dict[str, int | None]:
    """Return the bytes that each file adds to the upload, or None for one that cannot be read."""
    sizes = {photo: _local_size(photo) for photo in photos}
    return {photo: min(size, ESTIMATED_BYTES) if size and is_video(photo) else size for photo, size in sizes.items()}


def _local_size(photo: str) -> int | None:
    """Return a photo's size in bytes, or None if it is no readable file on this machine."""
    if "://" in photo:
        return None
    if os.path.exists(photo):
        return os.path.getsize(photo) if os.path.isfile(photo) and os.access(photo, os.R_OK) else None
    with suppress(StorageError):
        return photo_files.file_size(photo)  # It may be in a zip archive.
    return None


@photo_files.reusing_archives()
def _upload_row(
    row: ManifestRow, run: str, uploaded_sizes: dict[str, int], stills: StillSender, held_back: bool
) -> ManifestRow:
    """Upload a person's photos that the run does not have yet, and return their row for the uploaded manifest.

    Args:
        uploaded_sizes: Maps `<id>/<file name>` of each photo that is already in the run to its size in bytes.
        held_back: Whether the person has no consent. If so, nothing is uploaded and the original paths are kept.
    """
    if not held_back:
        _warn_of_unused_captions(row)
    row = replace(row, photos=list(map(_path, row.photos)))
    paths = []
    for file in row.photos:
        if held_back or _local_size(file) is None:  # Keep the path, so that the job reports the problem.
            paths.append([file])
        elif is_video(file):
            paths.append(stills.send(file, row))
        else:
            paths.append([_upload_photo(file, row.id, run, uploaded_sizes)])
    return replace_files(row, paths)


def _upload_photo(photo: str, identity_id: str, run: str, uploaded_sizes: dict[str, int]) -> str:
    """Upload a local photo and its mask, and return its path for the uploaded manifest."""
    try:
        data = photo_files.read_bytes(photo)
    except StorageError as error:  # For example, its part of an archive is damaged.
        _log.warning("a photo of %s is not sent: %s", identity_id, error)
        return photo
    name = f"{storage.sha256_bytes(data)[:12]}-{re.sub(r'[^A-Za-z0-9._-]+', '-', os.path.basename(photo))[-60:]}"
    if uploaded_sizes.get(f"{identity_id}/{name}") != len(data):
        storage.write_bytes(storage.join(run, SENT_PHOTOS, identity_id, name), data)
    _upload_mask(mask_location(photo), run, mask_location(f"{identity_id}/{name}"), uploaded_sizes)
    return f"{SENT_PHOTOS}/{identity_id}/{name}"


def _warn_of_unused_captions(row: ManifestRow) -> None:
    """Warn about caption files beside local photos. They are not uploaded, so the job cannot report them."""
    uncaptioned = [_path(photo) for photo, caption in zip_longest(row.photos, row.captions) if not caption]
    if warning := unused_caption_warning([photo for photo in uncaptioned if "://" not in photo]):
        _log.warning("%s: %s", row.id, warning)


def _upload_mask(mask: str, run: str, name: str, uploaded_sizes: dict[str, int]) -> None:
    """Make the uploaded mask `<id>/<file name>` equal to the local one, or remove it if there is no local one."""
    target = storage.join(run, SENT_PHOTOS, name)
    if not photo_files.exists(mask):
        if name in uploaded_sizes:
            storage.remove(target)
        return
    try:
        data = photo_files.read_bytes(mask)
    except StorageError as error:
        _log.warning("a mask is not sent: %s", error)
        return
    if uploaded_sizes.get(name) != len(data) or storage.read_bytes(target) != data:
        storage.write_bytes(target, data)
