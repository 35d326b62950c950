"""Keeps the face embeddings of recently served people's photos in this process's memory, and nowhere else."""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict

from magicid.errors import StorageError
from magicid.people.images.photos import read_image
from magicid.people.privacy import permission
from magicid.people.privacy.taken_down import load_identity
from magicid.rewards.identity import FloatArray, IdentityReward, references_of
from magicid.runs.directory import Run
from magicid.schema import Identity
from magicid.storage import sha256_json

MAX_PEOPLE = 128  # Entries are small, but `evict_stale` reads the storage for each one.
IDLE_S = 300.0  # An entry that was not used for this long is dropped without a check.


class PhotoCache:
    """Embeds each person's photos once, and drops the least recently used person when it is full. It is thread-safe.

    An entry is valid only for the exact record from which it was computed. The record includes the owner and the
    photos' hashes, so new photos under old file names, or another tenant's person under a reused id, never match.
    """

    def __init__(self, run: str, faces: IdentityReward) -> None:
        self._run = run
        self._faces = faces
        # Each id has its record's hash, its embeddings and the monotonic time of its last use.
        self._entries: OrderedDict[str, tuple[str, FloatArray | None, float]] = OrderedDict()
        self._lock = threading.Lock()

    def embeddings(self, identity_id: str) -> FloatArray | None:
        """Return the unit embeddings (photos, D) of a person's current photos, or None if no photo shows a face.

        Raises:
            MagicIDError: The record or a photo cannot be read, or the recogniser fails.
        """
        person = load_identity(self._run, identity_id)
        with self._lock:
            cached_hash, embeddings, _ = self._entries.pop(identity_id, ("", None, 0.0))
            if person is None:
                return None
            if (record_hash := _hash(person)) != cached_hash:
                embeddings = references_of([read_image(Run(self._run).path(uri)) for uri in person.photos], self._faces)
            self._entries[identity_id] = record_hash, embeddings, time.monotonic()
            if len(self._entries) > MAX_PEOPLE:
                self._entries.popitem(last=False)
            return embeddings

    def evict_stale(self) -> None:
        """Drop the people who are idle, were deleted, withdrew consent, changed their photos or cannot be checked."""
        with self._lock:
            stale = dict(self._entries)
        now = time.monotonic()
        recent = {name: cached_hash for name, (cached_hash, _, used_at) in stale.items() if now - used_at < IDLE_S}
        with suppress(StorageError):
            for name in self._still_valid(recent):
                del stale[name]
        with self._lock:
            for name in stale:
                self._entries.pop(name, None)

    def _still_valid(self, hashes: dict[str, str]) -> Iterator[str]:
        """Yield the people who may be served, and whose record has the given hash."""
        if not hashes:
            return
        permissions = permission.read(self._run, only=list(hashes))
        for name, cached_hash in hashes.items():
            person = load_identity(self._run, name)
            if person and _hash(person) == cached_hash and permissions.may_be_served(name, person.consent or ""):
                yield name


def _hash(person: Identity) -> str:
    return sha256_json(asdict(person))
