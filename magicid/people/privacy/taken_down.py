"""Decides which of a person's training photos may still be shown or used. Functions raise StorageError.

A take-down forbids further use of one photo, including the copy that the training job stored. With a cascade, it
also covers the videos that contain the photo. A take-down without a cascade has one exception: if a person who was
enrolled over HTTP has no photos left, steering and face verification still use those that the owner deleted.

The endpoint writes the take-down records (`serve.records.deletion.record`). A record's file name starts with the
photo's key, so its content is seldom read.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache

from magicid import storage
from magicid.errors import StorageError
from magicid.people.privacy._photo_hashes import CACHED_FILES, hashes_in_all_runs, possible_originals
from magicid.people.privacy._photo_hashes import copy_hashes as copy_hashes
from magicid.runs.directory import Run
from magicid.schema import Identity
from magicid.utils import ids

FOLDER = "taken-down"
CASCADE = "-cascade"


def person_key(owner: str | None, identity_id: str | None) -> str:
    """Return the hash that stands for a person. It includes the owner, because an id can pass to another tenant."""
    return storage.sha256_json(["person", owner or "", ids.key(identity_id or "")])


def photo_key(person: str, sha256: str) -> str:
    """Return the hash that stands for a photo's content, given the `person_key`."""
    return storage.sha256_json(["photo", person, sha256])


def allowed_copies(run: str, person: Identity, unrecorded: Iterable[str] = ()) -> list[str]:
    """Return the paths in `person.photos` that may be shown or animated.

    Args:
        person: The stored record, with all of its photos.
        unrecorded: The keys of take-downs whose record has not reached the run yet.
    """
    return _copies_without(run, person, {*_records(run, person).values(), *unrecorded})


def load_identity(run: str, identity_id: str) -> Identity | None:
    """Return a person's record with only the `photos` and `references` that steering and face verification may use.

    Returns None for an imported adapter and for a deleted person.
    """
    try:
        person = Run(run).identity(identity_id)
    except StorageError as error:
        if storage.is_missing(error):
            return None
        raise
    kept = allowed_copies(run, person)
    if kept == person.photos:
        return person
    if not kept and ids.is_enrolled(identity_id):
        # Apps delete all uploads after a training or before the next, and the served version must stay verifiable.
        objections = {key for file, key in _records(run, person).items() if _is_objection(file, person.owner)}
        kept = _copies_without(run, person, objections)
    references = [face for uri, face in zip(person.photos, person.references) if uri in kept]
    return replace(person, photos=kept, references=references)


def _records(run: str, person: Identity) -> dict[str, str]:
    """Return the `photo_key` of each take-down that is not lifted, by its record's location."""
    folder = storage.join(run, FOLDER, person_key(person.owner, person.identity_id))
    names = set(storage.list_folder(folder)[0])
    in_force = [name for name in names if name.endswith(".json") and name.replace(".json", ".lifted") not in names]
    return {storage.join(folder, name): name.partition("-")[0] for name in in_force}


@lru_cache(CACHED_FILES)
def _is_objection(record: str, owner: str) -> bool:
    """Return whether a record is a cascade's or an admin's, so that it is more than the owner's clearing of uploads."""
    with suppress(ValueError, KeyError, TypeError):
        return record.endswith(f"{CASCADE}.json") or json.loads(storage.read_bytes(record))["tenant"] != owner
    return True  # A damaged record still denies its photo.


def _copies_without(run: str, person: Identity, photo_keys: set[str]) -> list[str]:
    if not photo_keys:
        return person.photos
    holder = person_key(person.owner, person.identity_id)

    def is_named(sha256: str) -> bool:
        return photo_key(holder, sha256) in photo_keys

    # The take-downs of an enrolled person name uploads.
    hashes = possible_originals(person) if ids.is_enrolled(person.identity_id) else hashes_in_all_runs(run, person)
    return [uri for uri in person.photos if not any(map(is_named, hashes.get(uri, [])))]
