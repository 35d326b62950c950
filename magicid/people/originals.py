"""Detect whether a person's photos or manifest settings have changed since the photos were validated.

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
from magicid.people.lists.rows import ManifestRow
from magicid.people.lists.zipped_photos import expand_archives, names_archive
from magicid.recipe import Recipe
from magicid.recipe.hashing import Hash
from magicid.schema import Identity

_THREADS = 8  # Object stores have a high latency per request.
_CHANGEABLE_KEYS = Recipe.never_hashed(Hash.ROW)


def stamp(photos: Sequence[str]) -> str:
    """Return a short hash of the photos' sizes and modification times, or ETags, without reading the photos."""
    with ThreadPoolExecutor(_THREADS) as pool:
        return storage.sha256_json(list(pool.map(_version, photos)))[:16]


def training_overrides(overrides: Mapping[str, str]) -> dict[str, str]:
    """Return the overrides that must stay fixed once training starts. `sft.min_likeness`, for example, may change."""
    return {key: value for key, value in overrides.items() if key not in _CHANGEABLE_KEYS}


def settings_sha256(row: ManifestRow) -> str:
    """Hash the row's fields that affect the adapter, other than the photos."""
    return storage.sha256_json([row.owner, row.class_word, training_overrides(row.overrides), row.captions])


def has_same_settings(row: ManifestRow, person: Identity) -> bool:
    """Return whether a row has the person's stored owner, class word and training overrides."""
    same_overrides = training_overrides(row.overrides) == training_overrides(person.overrides)
    return same_overrides and (row.owner, row.class_word) == (person.owner, person.class_word)


@photo_files.reusing_archives()
def is_same(row: ManifestRow, person: Identity, *, unchanged: bool) -> bool:
    """Return whether a manifest row has the same settings and photo contents as when `person` was validated.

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
    if settings_sha256(row) != person.row_sha256 or len(row.photos) != len(person.originals):
        return False
    return unchanged or all(
        storage.sha256_bytes(photo_files.read_bytes(photo)) == digest
        for photo, digest in zip(row.photos, person.originals)
        if digest
    )


def _version(photo: str) -> str:
    try:
        return photo_files.file_version(photo)
    except StorageError:  # A missing photo must get a different stamp than an existing one.
        return ""
