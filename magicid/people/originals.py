"""Detect whether a person's photos, masks or manifest settings have changed since the photos were validated.

Paths are not enough, because photos can be replaced under the same name or moved. If the files' sizes and modification
times (or ETags, on object stores) are unchanged, the photos are unchanged. Otherwise their content hashes decide.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from magicid import storage
from magicid.errors import ManifestError, StorageError
from magicid.people.lists import photo_files
from magicid.people.lists.mask_files import mask_location
from magicid.people.lists.rows import ManifestRow
from magicid.people.lists.zipped_photos import expand_archives, names_archive
from magicid.people.video_stills._listed_videos import file_sha256
from magicid.recipe import Recipe
from magicid.recipe.hashing import Hash
from magicid.schema import Identity
from magicid.storage import errors as storage_errors

_THREADS = 8  # Object stores have a high latency per request.
_MAX_MASK_BYTES = 200e6  # The driver reads mask files, so their size is bounded.
_CHANGEABLE_KEYS = Recipe.never_hashed(Hash.ROW)


def stamp(photos: Sequence[str]) -> str:
    """Return a short hash of the sizes and modification times, or ETags, of photos and their masks. No file is read."""
    with ThreadPoolExecutor(_THREADS) as pool:
        return storage.sha256_json(list(pool.map(_version_with_mask, photos)))[:16]


def training_overrides(overrides: Mapping[str, str]) -> dict[str, str]:
    """Return the overrides that must stay fixed once training starts. `sft.min_likeness`, for example, may change."""
    return {key: value for key, value in overrides.items() if key not in _CHANGEABLE_KEYS}


def settings_sha256(row: ManifestRow) -> str:
    """Hash the row's fields that affect the adapter, other than the photos."""
    return storage.sha256_json([row.owner, row.class_word, training_overrides(row.overrides), row.captions])


@photo_files.reusing_archives()
def row_sha256(row: ManifestRow, originals: Sequence[str], *, masked: bool) -> str:
    """Return `Identity.row_sha256`: the hash of the row's settings and, if `masked`, of the user's mask files.

    Args:
        originals: `Identity.originals`. Only the masks of photos that were read count.

    Raises:
        StorageError: The storage is unavailable for now.
    """
    masks = [_mask_sha256(photo) for photo, digest in zip(row.photos, originals) if digest] if masked else []
    return storage.sha256_json([settings_sha256(row), masks]) if any(masks) else settings_sha256(row)


def has_same_settings(row: ManifestRow, person: Identity) -> bool:
    """Return whether a row has the person's stored owner, class word and training overrides."""
    same_overrides = training_overrides(row.overrides) == training_overrides(person.overrides)
    return same_overrides and (row.owner, row.class_word) == (person.owner, person.class_word)


@photo_files.reusing_archives()
def is_same(row: ManifestRow, person: Identity, *, unchanged: bool) -> bool:
    """Return whether a manifest row has the same settings, photos and masks as when `person` was validated.

    The photos' paths may differ. If an archive is gone or unavailable, only the settings outside it are compared.

    Args:
        unchanged: Whether the photos' sizes and modification times (see `stamp`) are unchanged. If so, the photos are
            not read.

    Raises:
        StorageError: A photo cannot be read.
    """
    try:
        with suppress(StorageError):
            row = expand_archives(row)
    except ManifestError:  # The archive was replaced with an unusable one.
        return False
    if names_archive(row):
        return has_same_settings(row, person)
    if len(row.photos) != len(person.originals) or not has_same_settings(row, person):
        return False
    # The photos are read first, so that masks that are gone together with their photos do not count as a change.
    same_photos = unchanged or all(
        file_sha256(photo) == digest for photo, digest in zip(row.photos, person.originals) if digest
    )
    return same_photos and row_sha256(row, person.originals, masked=bool(person.masks)) == person.row_sha256


def _mask_sha256(photo: str) -> str:
    """Return the hash of the mask file beside a photo, or "" if there is no readable one."""
    try:
        if (mask := mask_location(photo)) and photo_files.file_size(mask) <= _MAX_MASK_BYTES:
            return storage.sha256_bytes(photo_files.read_bytes(mask))
    except StorageError as error:
        if storage_errors.transient(error):
            raise
    return ""


def _version_with_mask(photo: str) -> str:
    version = _version(photo)
    mask = mask_location(photo)
    mask_version = _version(mask) if version and mask else ""
    # All files in an archive have the archive's version.
    return version if mask_version in ("", version) else f"{version} {mask_version}"


def _version(photo: str) -> str:
    try:
        return photo_files.file_version(photo)
    except StorageError:  # A missing photo must get a different stamp than an existing one.
        return ""
