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

    snapshot = hub.list_model_files(repository)
    names = [name for name in map(hub.converted_name, snapshot.sizes) if is_wanted(name)]
    if not snapshot.sizes.keys() >= set(names):  # The Hub has no hash of a file that is converted locally.
        return file_hashes(cache.local_copy(location), names)
    return {
        name: snapshot.sha256.get(name) or storage.sha256_bytes(hub.read(snapshot.repository, name, snapshot.commit))
        for name in names
    }


def _cache_file(location: str) -> Path:
    copy = cache.folder_of(location)
    return copy.with_name(f"{copy.name}{HASHES}")


def _write_if_allowed(file: str | Path, hashes: Mapping[str, str]) -> None:
    with suppress(StorageError):  # Models are often read-only. The hashes are then found again next time.
        storage.write_json(file, hashes)
