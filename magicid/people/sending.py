"""Upload a local manifest and its photos into a run directory, where a cluster can read them.

    sent.jsonl                   the manifest; a running job picks up changes to it
    sent/<id>/<hash>-<name>      photos, named by their content, so that none is sent twice, each beside its mask

Photos of people who have not consented, have withdrawn or were deleted from the run are not sent.
A zip archive is not sent either, only the photos in it. Of a video, only its stills are sent, named by its hash.
"""

from __future__ import annotations

import json
import logging
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from typing import Any

from magicid import storage
from magicid.errors import ManifestError, RecipeError, StorageError
from magicid.people.captioning._unused_captions import unused_caption_warning
from magicid.people.lists import photo_files
from magicid.people.lists.consent import GRANTED
from magicid.people.lists.mask_files import mask_location
from magicid.people.lists.rows import ManifestRow, record
from magicid.people.manifests import read_manifest
from magicid.people.privacy import permission
from magicid.people.video_stills._listed_videos import is_video
from magicid.people.video_stills._row_stills import replace_files
from magicid.people.video_stills._sent_stills import ESTIMATED_BYTES, StillSender
from magicid.recipe import Identities, Recipe
from magicid.runs.directory import SENT_LIST, SENT_PHOTOS, Run
from magicid.runs.lock import hold_rewrite_lock
from magicid.schema import Rejected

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
        rejected: The rows that could not be read.
        missing: The photos that are listed in the manifest but are missing or unreadable on this machine.
        held_back: The people whose row or consent record denies consent. Their photos were not sent.
        deleted: The people who were deleted from the run.
        absent: The people who were in the previously uploaded manifest but are not in this one.
    """

    location: str
    people: int = 0
    photos: int = 0
    rejected: list[Rejected] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    held_back: list[str] = field(default_factory=list)
    deleted: list[str] = field(default_factory=list)
    absent: list[str] = field(default_factory=list)


def send(people: str, run: str, limits: Identities, recipe: Recipe | None = None) -> Sent:
    """Copy a manifest and its local photos into a run. Photos that are given as URLs are not copied.

    Args:
        people: The location of the manifest file, or of a folder with one photo folder per person.
        run: The run directory, on storage that both this machine and the cluster can reach.
        limits: The identity settings, which say whether a row needs a consent reference.
        recipe: Its face models choose the stills of videos, unless the run has a stored recipe.

    Raises:
        ManifestError: The manifest is unreadable or empty, or its local photos total more than `MOST_GB` gigabytes.
        StorageError: This machine cannot write to the run.
    """
    rows, rejected = read_manifest(people)
    sent = Sent(storage.join(run, SENT_LIST), rejected=rejected)
    try:
        previous = _read_sent_manifest(sent.location)
        refusals = permission.read(run)
        rows = refusals.resolve_rows(rows, previous)
        granting = {row.id for row in rows if row.declared_status(required=limits.require_consent) == GRANTED}
        # A command with a stricter `require_consent` than the run's must not record empty cells as withdrawals.
        stored_recipe = _stored_recipe(run)
        recorded_limits = stored_recipe.identities if stored_recipe else limits
        # Withdrawals take effect at once, even if the rest of the manifest cannot be sent.
        if denying := [row for row in rows if row.id not in granting]:
            permission.note(run, denying, recorded_limits)
        local_photos = {row.id: [_path(photo) for photo in row.photos if "://" not in _path(photo)] for row in rows}
        sizes = {photo: size for photos in local_photos.values() for photo, size in _local_sizes(photos).items()}
        sent.missing = [photo for photos in local_photos.values() for photo in photos if sizes[photo] is None]
        _check_size(people, sum(sizes[photo] or 0 for name in granting for photo in local_photos[name]))
        refusals = permission.note(run, rows, recorded_limits)
        uploaded_sizes = storage.file_sizes(storage.join(run, SENT_PHOTOS))
        active_rows = [row for row in rows if not refusals.is_deleted(row.id)]
        sent.held_back = [
            row.id for row in active_rows if row.id not in granting or refusals.denial_reason(row.id) is not None
        ]
        held_back = set(sent.held_back)
        stills = StillSender(Run(run), stored_recipe or recipe, previous, uploaded_sizes)
        with ThreadPoolExecutor(_UPLOAD_THREADS) as pool:
            uploaded = pool.map(
                lambda row: _upload_row(row, run, uploaded_sizes, stills, row.id in held_back), active_rows
            )
            lines = {row.id: record(row) for row in uploaded}
        for name in previous.keys() & lines.keys() - held_back:
            # If a local photo has gone missing, keep the row that was uploaded before.
            if not {*local_photos[name]}.isdisjoint(sent.missing):
                lines[name] = previous[name]
        with hold_rewrite_lock(Run(run)):  # A deletion rewrites the uploaded manifest too.
            refusals = permission.read(run, refusals)  # a person may have been deleted during the upload
            sent.deleted = [row.id for row in rows if refusals.is_deleted(row.id)]
            lines = {name: line for name, line in lines.items() if not refusals.is_deleted(name)}
            if lines != previous or not storage.exists(sent.location):
                text = "".join(json.dumps(line) + "\n" for line in lines.values())
                storage.write_bytes(sent.location, text.encode())
        photos = [photo for line in lines.values() for photo in line["photos"]]
        kept = {photo.partition("/")[2] for photo in photos if photo.startswith(f"{SENT_PHOTOS}/")}
        kept_ids = {photo.split("/")[0] for photo in kept}
        unlisted = uploaded_sizes.keys() - kept - set(map(mask_location, kept))
        replaced = {photo for photo in unlisted if photo.split("/")[0] in kept_ids}
        folders = set(storage.list_folder(storage.join(run, SENT_PHOTOS))[1])
        # Also remove the whole folder of anyone who withdrew, was deleted or left the manifest.
        for name in replaced | (folders - kept_ids):
            storage.remove(storage.join(run, SENT_PHOTOS, name))
    except StorageError as error:
        raise StorageError(
            f"{people} cannot be sent: {error.problem}", f"{error.action}; {_ALTERNATIVE_ACTION}"
        ) from error
    sent.people = len(lines)
    sent.photos = len(kept)
    sent.absent = sorted(name for name in previous.keys() - {row.id for row in rows} if not refusals.is_deleted(name))
    return sent


def _stored_recipe(run: str) -> Recipe | None:
    """Return the run's stored recipe, or None if it has no readable one."""
    if Run(run).has("recipe.toml"):
        with suppress(RecipeError):  # the job reports it
            return Run(run).recipe()
    return None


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


def _read_sent_manifest(location: str) -> dict[str, dict[str, Any]]:
    """Return the rows of the previously uploaded manifest, by id."""
    lines = storage.read_bytes(location).decode().splitlines() if storage.exists(location) else []
    return {str(line["id"]): line for line in map(json.loads, lines)}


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
