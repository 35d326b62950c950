"""Caches models from the Hugging Face Hub or an object store on each node. A node's processes share one download."""

from __future__ import annotations

import hashlib
import os
import re
from dataclasses import replace
from pathlib import Path

from magicid import storage
from magicid.errors import BackboneError
from magicid.models.cache_directory import FOLDER as FOLDER
from magicid.models.cache_directory import cache_directory
from magicid.models.download import hash_record
from magicid.models.download.filling import fill
from magicid.models.download.sources import hub_id
from magicid.models.inspection.files import PREPARED, UPLOADING, Files, damaged_model_error

_TOKENIZER_FILES = ("model_index.json", "tokenizer/", "tokenizer_2/")


def folder_of(location: str) -> Path:
    """Return the cache folder for a model location, whether or not it exists yet."""
    location = location.rstrip("/")
    name = re.sub(r"[^\w.-]+", "-", location.rpartition("/")[2])
    return cache_directory() / f"{name}-{hashlib.sha256(location.encode()).hexdigest()[:8]}"


def local_copy(location: str) -> Path:
    """Return the folder of this node's cached copy, downloading the model first if necessary.

    Raises:
        BackboneError: The model does not exist or is incomplete, or the cache is not writable.
        StorageError: The object store is unavailable.
    """
    folder = folder_of(location)
    if folder.is_dir():  # The folder gets its final name only once it is complete.
        return folder

    def make(working: Path) -> None:
        if repository := hub_id(location):
            from magicid.models.download.fetch import from_hub

            from_hub(repository, working)
        else:
            _download_from_store(location, working)

    fill(folder, storage.public_name(location), folder.is_dir, make)
    return folder


def tokenizers_copy(location: str) -> Path:
    """Return a cached folder with a video model's tokenizers and `model_index.json`. No weights are downloaded.

    Raises the same errors as `local_copy`.
    """
    whole = folder_of(location)
    folder = whole.with_name(f"{whole.name}-tokenizers")

    def make(working: Path) -> None:
        if repository := hub_id(location):
            from magicid.models.download import hub

            snapshot = hub.list_model_files(repository)
            sizes = {name: size for name, size in snapshot.sizes.items() if name.startswith(_TOKENIZER_FILES)}
            hub.download(replace(snapshot, sizes=sizes), working)
        else:
            _download_from_store(location, working, _TOKENIZER_FILES)

    if not folder.is_dir():
        fill(folder, f"the tokenizers of {storage.public_name(location)}", folder.is_dir, make)
    return folder


def check_there(location: str) -> None:
    """Check that a model is cached or can be downloaded, and raise BackboneError or StorageError otherwise."""
    if folder_of(location).is_dir():
        return
    if repository := hub_id(location):
        from magicid.models.download import hub

        hub.list_model_files(repository)
    else:
        list_uploaded(location)


def list_uploaded(location: str) -> Files:
    """List a model folder in an object store. Raises BackboneError if it is empty or incomplete."""
    files = Files.at(location)
    if not files.sizes:
        raise BackboneError(
            f"there is nothing at {files.display_name()}", "upload the model with `magicid models fetch --to`"
        )
    if UPLOADING in files.sizes:
        raise damaged_model_error(f"the upload of {files.display_name()} did not finish")
    for name in files.sizes:
        if name.endswith(".safetensors.index.json") and not name.startswith(f"{PREPARED}/"):
            folder = name.rpartition("/")[0]
            weight_map = storage.read_json(storage.join(location, name))["weight_map"]
            shards = {os.path.join(folder, shard) for shard in weight_map.values()}
            if missing := sorted(shards - files.sizes.keys()):  # A cached copy would never be completed.
                raise damaged_model_error(f"{files.display_name(missing[0])} is missing")
    return files


def _download_from_store(location: str, working: Path, prefixes: tuple[str, ...] = ("",)) -> None:
    for name, size in list_uploaded(location).sizes.items():
        file = working / name
        if name.startswith(prefixes) and (not file.is_file() or file.stat().st_size != size):
            hash_record.download(location, name, working)
