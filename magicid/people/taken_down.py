"""Decides which of the job's copies of a person's photos may still be used for videos. Functions raise StorageError.

The endpoint writes the take-down records (`serve.take_downs.record`). Their file names suffice for this decision.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from magicid import ids, storage
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity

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
    return _copies_without(run, person, _recorded_keys(run, person).union(unrecorded))


def load_identity(run: str, identity_id: str) -> Identity | None:
    """Return a person's record with only the `photos` and `references` that steering and face verification may use.

    Returns None for an imported adapter and for a deleted person.
    """
    directory = Run(run)
    if not directory.has(identity_uri(identity_id)):
        return None
    person = directory.identity(identity_id)
    kept = allowed_copies(run, person)
    if kept == person.photos:
        return person
    if not kept and ids.is_enrolled(identity_id):
        # Apps delete all uploads after a training or before the next, and the served version must stay verifiable.
        kept = _copies_without(run, person, _recorded_keys(run, person, CASCADE))
    references = [face for uri, face in zip(person.photos, person.references) if uri in kept]
    return replace(person, photos=kept, references=references)


def _recorded_keys(run: str, person: Identity, kind: str = "") -> set[str]:
    """Return the `photo_key` of each take-down that no later upload has lifted."""
    names, _ = storage.list_folder(storage.join(run, FOLDER, person_key(person.owner, person.identity_id)))
    records = [name for name in names if name.endswith(f"{kind}.json")]
    return {name.partition("-")[0] for name in records if name.replace(".json", ".lifted") not in names}


def _copies_without(run: str, person: Identity, photo_keys: set[str]) -> list[str]:
    if not photo_keys:
        return person.photos
    holder = person_key(person.owner, person.identity_id)
    if ids.is_enrolled(person.identity_id):
        # The keys name uploads. Copies keep their order, but the job can skip some, so every possible match is denied.
        skipped = len(person.originals) - len(person.photos)
        positions = [index for index, sha256 in enumerate(person.originals) if photo_key(holder, sha256) in photo_keys]
        denied = {uri for index in positions for uri in person.photos[max(0, index - skipped) : index + 1]}
    else:
        stored = filter(Run(run).has, person.photos)
        hashes = {uri: storage.sha256_bytes(storage.read_bytes(storage.join(run, uri))) for uri in stored}
        denied = {uri for uri, sha256 in hashes.items() if photo_key(holder, sha256) in photo_keys}
    return [uri for uri in person.photos if uri not in denied]
