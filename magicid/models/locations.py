"""Resolves a recipe's model locations to local folders. Every model loader finds its folder here.

A location is one of the following. An existing local path takes precedence.

- A local path.
- `world:NAME`, a model that ships with the package.
- A Hugging Face Hub repository, as `hf://OWNER/NAME` or as plain `OWNER/NAME` for a model listed in `download.sources`.
- A folder in an object store, such as `s3://bucket/models/NAME`.

Each node caches its own copy of a Hub or object-store model.
"""

from __future__ import annotations

import re
from importlib import resources
from pathlib import Path

from magicid import video_models
from magicid.errors import BackboneError
from magicid.models import fingerprint
from magicid.models._fingerprint_cache import cached_fingerprint
from magicid.models.contents import LocalContents, RemoteContents
from magicid.models.download import cache, partial_copy, remote_hashes, sources
from magicid.models.inspection.files import FETCH, damaged_model_error, single_file_error
from magicid.models.record import file_hashes
from magicid.recipe import Recipe
from magicid.storage import public_name
from magicid.video_models.base import VideoModel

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
        return cache.local_copy(location)
    if folder.is_file():
        raise single_file_error(location)
    if _LIKE_AN_ID.fullmatch(location) and not folder.parent.is_dir() and sources.find(location) is None:
        action = f"correct the path, or name a Hugging Face Hub repository as hf://{location}"
    else:
        action = FETCH
    raise BackboneError(f"no model folder {location} ({folder.absolute()})", action)


def resolve_video_model(recipe: Recipe) -> Path:
    """Return the video model's local folder. Raises like `resolve`.

    For a model in an object store this is a partial copy, which gets a part's weights from `LocalContents.provide`.
    """
    location = recipe.backbone.path
    model = video_models.get(recipe.backbone.kind)
    if is_only_remote(location) and not sources.hub_id(location) and not _has_own_loader(model):
        return partial_copy.create(location, (*model.experts, "vae", *model.text_parts))
    return resolve(location)


def _has_own_loader(model: VideoModel) -> bool:
    """Return whether a video model overrides `load_pipeline`, and so may read any file in its folder."""
    return type(model).load_pipeline is not VideoModel.load_pipeline


def resolve_tokenizers(location: str) -> Path:
    """Return a local folder with a video model's tokenizers, without downloading its weights. Raises like `resolve`."""
    if is_only_remote(location):
        partial = partial_copy.folder_of(location)
        return partial if partial.is_dir() else cache.tokenizers_copy(location)
    return resolve(location)


def is_remote(location: str) -> bool:
    """Return whether a location is a Hub repository or URL that each node must download, and not a local folder."""
    looks_remote = "://" in location or sources.hub_id(location) is not None
    return looks_remote and not _path(location).is_dir()


def is_only_remote(location: str) -> bool:
    """Return whether a model is remote and this node has no whole copy of it yet."""
    if not is_remote(location):
        return False
    return not cache.folder_of(location).is_dir()


def require(location: str) -> None:
    """Check that a model exists locally or can be downloaded, without downloading it.

    Raises:
        BackboneError: The model does not exist, is a single file, or cannot be downloaded.
        StorageError: The object store is unavailable.
    """
    if not is_remote(location):
        resolve(location)
    elif not partial_copy.folder_of(location).is_dir():
        cache.check_there(location)


def _path(location: str) -> Path:
    if location.startswith("world:"):
        return Path(str(resources.files("magicid.world"))) / "weights" / location.removeprefix("world:")
    return Path(location).expanduser()


def folder_sha256(folder: Path, subfolders: tuple[str, ...] = ("",)) -> str:
    """Return one SHA-256 hash over the names and contents of a folder's visible weight and configuration files."""
    return fingerprint.of_model(LocalContents(folder), subfolders, has_own_loader=True)


def base_sha256(recipe: Recipe) -> str:
    """Return the SHA-256 of the base model's transformer and VAE files. The result is cached in each process.

    A remote model is not downloaded, and has the same hash as its downloaded copy. Files that are not loaded do not
    count. Compare a stored hash with `fingerprint.is_same_model`, because earlier releases counted them.

    Raises:
        BackboneError: The model does not exist or is incomplete.
        StorageError: The Hub or the object store is unavailable.
    """
    location = recipe.backbone.path
    model = video_models.get(recipe.backbone.kind)
    is_local = not is_only_remote(location) or partial_copy.folder_of(location).is_dir()
    contents = LocalContents(resolve_video_model(recipe), location) if is_local else RemoteContents(location)
    return cached_fingerprint(contents, (*model.experts, "vae"), has_own_loader=_has_own_loader(model))


def hashes_of_files(location: str, names: list[str]) -> list[str]:
    """Return the SHA-256 of some of a model's files, without downloading the model. Raises like `base_sha256`."""
    if is_only_remote(location):
        hashes = remote_hashes.of_model(location, lambda name: name in names)
    else:
        hashes = file_hashes(resolve(location), names)
    if missing := [name for name in names if name not in hashes]:
        raise damaged_model_error(f"a download of {public_name(location)} would not include {missing[0]}")
    return [hashes[name] for name in names]
