"""A node's copy of a video model from an object store, whose weight files are downloaded when they are first loaded.

The copy starts with the configurations, the tokenizers and a list of the deferred files. The list pins their versions,
so a node never mixes the files of two models.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import TypedDict

from magicid import storage
from magicid.errors import BackboneError
from magicid.models.download import cache, hash_record
from magicid.models.download.filling import fill
from magicid.models.inspection.files import PREPARED, WEIGHT_SUFFIXES

_DEFERRED = ".magicid-deferred.json"


class DeferredFile(TypedDict):
    """A weight file's version in the store (`hash_record.key_of`), and its hash, which is "" if none is recorded."""

    key: str
    sha256: str


def folder_of(location: str) -> Path:
    """Return the folder of a model's partial copy, whether or not it exists yet."""
    whole = cache.folder_of(location)
    return whole.with_name(f"{whole.name}-parts")


def create(location: str, parts: Collection[str]) -> Path:
    """Return the partial copy's folder, creating it without the weights of `parts`. Raises like `cache.local_copy`."""

    def make(working: Path) -> None:
        recorded = hash_record.read(storage.join(location, hash_record.HASHES))
        files = {}
        for name in cache.list_uploaded(location).sizes:
            if name.endswith(WEIGHT_SUFFIXES) and ("/" not in name or name.partition("/")[0] in (*parts, PREPARED)):
                key = hash_record.key_of(location, name)
                files[name] = DeferredFile(key=key, sha256=recorded.get(key, ""))
            else:
                hash_record.download(location, name, working)
        storage.write_json(working / _DEFERRED, files)

    folder = folder_of(location)
    if not folder.is_dir():
        fill(folder, storage.public_name(location), folder.is_dir, make)
    return folder


def deferred(folder: Path) -> dict[str, DeferredFile]:
    """Return the files that a folder has not downloaded yet, by path. Only a partial copy has any."""
    files = storage.read_json(folder / _DEFERRED) if (folder / _DEFERRED).is_file() else {}
    return {name: file for name, file in files.items() if not (folder / name).is_file()}


def download(location: str, folder: Path, names: Iterable[str]) -> None:
    """Download those of the named files that are still deferred. A node's processes share one download.

    Raises:
        BackboneError: A file has changed in the store since the copy was created, or the cache is not writable.
        StorageError: The object store is unavailable.
    """
    wanted = set(names)

    def missing() -> dict[str, DeferredFile]:
        return {name: file for name, file in deferred(folder).items() if name in wanted}

    def make(working: Path) -> None:
        for name, file in missing().items():
            remote = storage.join(location, name)
            if not storage.exists(remote) or hash_record.key_of(location, name) != file["key"]:
                raise BackboneError(
                    f"{storage.public_name(remote)} has changed since this node copied the model's other files",
                    f"remove {folder} on this node, so that it copies the model again",
                )
            hash_record.download(location, name, working)

    if missing():
        fill(folder, storage.public_name(location), lambda: not missing(), make)
