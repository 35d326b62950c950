"""Resolves a recipe's model locations to local folders. Every model loader calls `resolve`.

A location is one of the following. An existing local path takes precedence.

- A local path.
- `world:NAME`, a model that ships with the package.
- A Hugging Face Hub repository, as `hf://OWNER/NAME` or as plain `OWNER/NAME` for a model listed in `download.sources`.
- A folder in an object store, such as `s3://bucket/models/NAME`.

Each node caches its own copy of a Hub or object-store model.
"""

from __future__ import annotations

import re
from functools import lru_cache
from importlib import resources
from pathlib import Path, PurePath

from magicid import video_models
from magicid.errors import BackboneError
from magicid.models.download import sources
from magicid.models.download.hash_record import HASHES
from magicid.models.inspection.files import FETCH, broken, single_file_error
from magicid.models.record import RECORD, file_hashes
from magicid.recipe import Recipe
from magicid.storage import public_name, sha256_json

__all__ = [
    "base_sha256",
    "folder_sha256",
    "hashes_of_files",
    "is_only_remote",
    "is_remote",
    "require",
    "resolve",
    "resolve_tokenizers",
]

_LIKE_AN_ID = re.compile(r"[\w-][\w.-]*/[\w.-]+")
_WEIGHT_SUFFIXES = (".safetensors", ".onnx", ".json", ".txt", ".model")


def resolve(location: str) -> Path:
    """Return the local folder for a model location, downloading a remote model on first use.

    Raises:
        BackboneError: The model does not exist, is a single file, or cannot be downloaded. A missing local path never
            triggers a download.
        StorageError: The object store is unavailable.
    """
    folder = _path(location)
    if folder.is_dir():
        return folder
    if is_remote(location):
        from magicid.models.download import cache

        return cache.local_copy(location)
    if folder.is_file():
        raise single_file_error(location)
    if _LIKE_AN_ID.fullmatch(location) and not folder.parent.is_dir() and sources.find(location) is None:
        action = f"correct the path, or name a Hugging Face Hub repository as hf://{location}"
    else:
        action = FETCH
    raise BackboneError(f"no model folder {location} ({folder.absolute()})", action)


def resolve_tokenizers(location: str) -> Path:
    """Return a local folder with a video model's tokenizers, without downloading its weights. Raises like `resolve`."""
    if is_only_remote(location):
        from magicid.models.download import cache

        return cache.tokenizers_copy(location)
    return resolve(location)


def is_remote(location: str) -> bool:
    """Return whether a location is a Hub repository or URL that each node must download, and not a local folder."""
    looks_remote = "://" in location or sources.hub_id(location) is not None
    return looks_remote and not _path(location).is_dir()


def is_only_remote(location: str) -> bool:
    """Return whether a model is remote and this node has no copy of it yet."""
    if not is_remote(location):
        return False
    from magicid.models.download import cache

    return not cache.folder_of(location).is_dir()


def require(location: str) -> None:
    """Check that a model exists locally or can be downloaded, without downloading it.

    Raises:
        BackboneError: The model does not exist, is a single file, or cannot be downloaded.
        StorageError: The object store is unavailable.
    """
    if is_remote(location):
        from magicid.models.download import cache

        cache.check_there(location)
    else:
        resolve(location)


def _path(location: str) -> Path:
    if location.startswith("world:"):
        return Path(str(resources.files("magicid.world"))) / "weights" / location.removeprefix("world:")
    return Path(location).expanduser()


def folder_sha256(folder: Path, subfolders: tuple[str, ...] = ("",)) -> str:
    """Return one SHA-256 hash over the names and contents of a folder's weight and configuration files."""
    files = (file for subfolder in subfolders for file in (folder / subfolder).rglob("*"))
    weights = [file for file in files if _is_hashed(file) and file.is_file()]
    return sha256_json(file_hashes(folder, [str(file.relative_to(folder)) for file in weights]))


_folder_sha256 = lru_cache(maxsize=8)(folder_sha256)


def base_sha256(recipe: Recipe) -> str:
    """Return the SHA-256 of the base model's transformer and VAE files. The result is cached in each process.

    A remote model is not downloaded, and has the same hash as its downloaded copy.

    Raises:
        BackboneError: The model does not exist or is incomplete.
        StorageError: The Hub or the object store is unavailable.
    """
    location = recipe.backbone.path
    subfolders = (*video_models.get(recipe.backbone.kind).experts, "vae")
    if is_only_remote(location):
        return _remote_sha256(location, subfolders)
    return _folder_sha256(resolve(location), subfolders)


def hashes_of_files(location: str, names: list[str]) -> list[str]:
    """Return the SHA-256 of some of a model's files, without downloading the model. Raises like `base_sha256`."""
    if is_only_remote(location):
        from magicid.models.download import remote_hashes

        hashes = remote_hashes.of_model(location, lambda name: name in names)
    else:
        hashes = file_hashes(resolve(location), names)
    if missing := [name for name in names if name not in hashes]:
        raise broken(f"a download of {public_name(location)} would not include {missing[0]}")
    return [hashes[name] for name in names]


@lru_cache(maxsize=8)
def _remote_sha256(location: str, subfolders: tuple[str, ...]) -> str:
    from magicid.models.download import remote_hashes

    def is_wanted(name: str) -> bool:
        return _is_hashed(PurePath(name)) and any(map(PurePath(name).is_relative_to, subfolders))

    return sha256_json(remote_hashes.of_model(location, is_wanted))


def _is_hashed(file: PurePath) -> bool:
    return file.suffix in _WEIGHT_SUFFIXES and file.name not in (RECORD, HASHES)
