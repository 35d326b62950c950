"""Collects the hashes by which a take-down recognises a person's stored photos."""

from __future__ import annotations

import posixpath
from functools import lru_cache, partial

from magicid import storage
from magicid.runs import _inherited
from magicid.schema import Identity
from magicid.storage.connection import call_with_retries

CACHED_FILES = 20_000


def copy_hashes(run: str, person: Identity) -> dict[str, str]:
    """Return the SHA-256 of each stored file in `person.photos`, by path. A file is read again only if it changes."""
    hashes = {}
    for folder in set(map(posixpath.dirname, person.photos)):
        location = storage.join(run, folder)
        listed = call_with_retries("list", location, "try again", partial(storage.fingerprints, location))
        for name, fingerprint in listed.items():
            if (uri := posixpath.join(folder, name)) in person.photos:
                hashes[uri] = _sha256(storage.join(run, uri), fingerprint)
    return hashes


@lru_cache(CACHED_FILES)
def _sha256(location: str, _fingerprint: str) -> str:
    return storage.sha256_bytes(storage.read_bytes(location))


def hashes_in_all_runs(run: str, person: Identity) -> dict[str, list[str]]:
    """Return the SHA-256 of each stored copy, and then those of the same photo's copies in earlier runs, by path."""
    copies = copy_hashes(run, person)
    originals = possible_originals(person)
    hashes = {uri: [sha256] for uri, sha256 in copies.items()}
    for earlier, sources in _inherited.read(run, person.identity_id).photo_sources.items():
        for uri, sha256 in copies.items():
            if earlier not in copies.values() and {earlier, *sources} & {sha256, *originals[uri]}:
                hashes[uri].append(earlier)
    return hashes


def possible_originals(person: Identity) -> dict[str, list[str]]:
    """Return the hashes of the files from which each copy may derive. The job keeps their order, but can skip some."""
    skipped = len(person.originals) - len(person.photos)
    return {
        uri: list(filter(None, person.originals[index : index + max(skipped, 0) + 1]))
        for index, uri in enumerate(person.photos)
    }
