"""Lists and hashes a model's files wherever it is stored, and separates the files that are loaded from stray ones."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path, PurePosixPath

from magicid import storage
from magicid.models.download import cache, partial_copy, remote_hashes
from magicid.models.download.sources import hub_id
from magicid.models.inspection.files import damaged_model_error, is_hidden
from magicid.models.record import file_hashes

_CONFIGURATIONS = ("config.json", "generation_config.json")
_WEIGHTS = ("diffusion_pytorch_model.safetensors", "model.safetensors")  # the names in diffusers and in transformers


class Contents(ABC):
    """A model's files, by their paths in its folder. Every method may raise BackboneError or StorageError."""

    @abstractmethod
    def names(self, subfolder: str) -> list[str]:
        """Return the sorted paths of all files below a subfolder."""

    @abstractmethod
    def read(self, name: str) -> bytes:
        """Return the content of a file that holds no weights."""

    @abstractmethod
    def hashes(self, names: list[str]) -> dict[str, str]:
        """Return the SHA-256 of the named files."""

    def visible(self, subfolder: str) -> list[str]:
        """Return the paths of the files below a subfolder that are neither hidden nor in a hidden folder."""
        return [name for name in self.names(subfolder) if not is_hidden(name)]

    def loaded(self, part: str) -> list[str]:
        """Return the files that `from_pretrained` reads in a part's folder, or all visible ones in another layout."""
        names = self.visible(part)
        for weights in _WEIGHTS:
            single = f"{part}/{weights}"
            index = f"{part}/{weights}.index.json"
            if single in names or index in names:
                shards = self._shards(index) if index in names else []
                read = {single, index, *(f"{part}/{name}" for name in (*_CONFIGURATIONS, *shards))}
                return [name for name in names if name in read]
        return names

    def _shards(self, index: str) -> list[str]:
        try:
            return list(json.loads(self.read(index))["weight_map"].values())
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise damaged_model_error(f"the model's {index} is damaged") from error


@dataclass(frozen=True)
class LocalContents(Contents):
    """A folder on this node. If it is a partial copy, `origin` is the URL of the model in the object store."""

    folder: Path
    origin: str = ""

    def names(self, subfolder: str) -> list[str]:
        """Return the paths of all files below a subfolder, including those that are not downloaded yet."""
        deferred = {name for name in partial_copy.deferred(self.folder) if _is_below(name, subfolder)}
        files = (file for file in (self.folder / subfolder).rglob("*") if file.is_file())
        return sorted(deferred | {str(file.relative_to(self.folder)) for file in files})

    def read(self, name: str) -> bytes:
        """Return the content of a file that holds no weights."""
        return storage.read_bytes(self.folder / name)

    def hashes(self, names: list[str]) -> dict[str, str]:
        """Return the SHA-256 of the named files. A deferred file is downloaded only if its hash is not recorded."""
        deferred = partial_copy.deferred(self.folder)
        recorded = {name: file["sha256"] for name, file in deferred.items() if name in names and file["sha256"]}
        others = [name for name in names if name not in recorded]
        partial_copy.download(self.origin, self.folder, others)
        return recorded | file_hashes(self.folder, others)

    def provide(self, part: str) -> list[Path]:
        """Return the files that a part is loaded from, after downloading those that a partial copy lacks."""
        names = self.loaded(part)
        partial_copy.download(self.origin, self.folder, names)
        return [self.folder / name for name in names]


@dataclass(frozen=True)
class RemoteContents(Contents):
    """A model on the Hub or in an object store, as a download of it would be. It is listed once."""

    location: str

    @cached_property
    def _listing(self) -> list[str]:
        if repository := hub_id(self.location):
            from magicid.models.download import hub

            return sorted(map(hub.converted_name, hub.list_model_files(repository).sizes))
        return sorted(cache.list_uploaded(self.location).sizes)

    def names(self, subfolder: str) -> list[str]:
        """Return the paths of all files below a subfolder."""
        return [name for name in self._listing if _is_below(name, subfolder)]

    def read(self, name: str) -> bytes:
        """Return the content of a file that holds no weights."""
        if repository := hub_id(self.location):
            from magicid.models.download import hub

            repository, _, revision = repository.partition("@")
            return hub.read(repository, name, revision or None)
        return storage.read_bytes(storage.join(self.location, name))

    def hashes(self, names: list[str]) -> dict[str, str]:
        """Return the SHA-256 of the named files, without storing them on this machine."""
        return remote_hashes.of_model(self.location, names.__contains__)


def contents_at(location: str | Path) -> Contents:
    """Return the contents of a whole model at a local path or a URL."""
    return RemoteContents(str(location)) if "://" in str(location) else LocalContents(Path(location))


def _is_below(name: str, subfolder: str) -> bool:
    return PurePosixPath(name).is_relative_to(subfolder)
