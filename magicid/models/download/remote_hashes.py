"""Finds the SHA-256 of a remote model's files without copying the model to this machine.

The Hugging Face Hub publishes the hashes of large files. For an object store, see `hash_record`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from magicid import storage
from magicid.errors import StorageError
from magicid.models.download import cache, hash_record
from magicid.models.download.hash_record import HASHES
from magicid.models.download.sources import hub_id
from magicid.models.record import file_hashes

_COMMIT = "@commit"  # the key of the commit among a Hub model's cached hashes
_THREADS = 4
_log = logging.getLogger(__name__)


def of_model(location: str, is_wanted: Callable[[str], bool]) -> dict[str, str]:
    """Return the SHA-256 that each wanted file has in a node's copy of the model, by relative path.

    Raises:
        BackboneError: The model does not exist or is incomplete.
        StorageError: The Hub or the object store is unavailable.
    """
    if repository := hub_id(location):
        return _of_hub_model(location, repository, is_wanted)
    names = [name for name in cache.list_uploaded(location).sizes if is_wanted(name)]
    keys = {name: hash_record.key_of(location, name) for name in names}
    known = hash_record.read(_cache_file(location)) | hash_record.read(storage.join(location, HASHES))
    if unknown := [name for name in names if keys[name] not in known]:
        _log.warning(
            "%s has no recorded hash for %d files; reading them once, without storing them",
            storage.public_name(location),
            len(unknown),
        )
        with ThreadPoolExecutor(_THREADS) as pool:
            hashes = pool.map(lambda name: storage.sha256_stream(storage.join(location, name)), unknown)
            known |= {keys[name]: sha256 for name, sha256 in zip(unknown, hashes)}
        _write_if_allowed(_cache_file(location), known)
        _write_if_allowed(storage.join(location, HASHES), known)
    return {name: known[key] for name, key in keys.items()}


def _of_hub_model(location: str, repository: str, is_wanted: Callable[[str], bool]) -> dict[str, str]:
    from magicid.models.download import hub

    # Like a node's copy, the hashes stay those of the first commit that this node saw.
    if not (known := hash_record.read(_cache_file(location))):
        snapshot = hub.look(repository)
        known = {name: snapshot.sha256.get(name, "") for name in snapshot.sizes}
        known[_COMMIT] = snapshot.commit
    if any(is_wanted(hub.converted_name(name)) for name in known if name.endswith(hub.OLD_WEIGHTS)):
        # The hash of a file that is converted after its download is known only then.
        return file_hashes(cache.local_copy(location), filter(is_wanted, map(hub.converted_name, known)))
    for name in filter(is_wanted, known):
        if not known[name]:  # a small file, such as a configuration
            known[name] = storage.sha256_bytes(hub.read(repository.partition("@")[0], name, known[_COMMIT]))
    _write_if_allowed(_cache_file(location), known)
    return {name: sha256 for name, sha256 in known.items() if is_wanted(name)}


def _cache_file(location: str) -> Path:
    copy = cache.folder_of(location)
    return copy.with_name(f"{copy.name}{HASHES}")


def _write_if_allowed(file: str | Path, hashes: Mapping[str, str]) -> None:
    with suppress(StorageError):  # Models are often read-only. The hashes are then found again next time.
        storage.write_json(file, hashes)
