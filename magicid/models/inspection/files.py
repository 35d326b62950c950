"""Lists the files of a local or remote model folder and reads their headers."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, cast

from magicid import storage
from magicid.errors import BackboneError

FETCH = "run `magicid models fetch --recipe RECIPE`, or use a complete model folder"
"""The suggested action for an incomplete folder. Callers that know the recipe replace RECIPE with its name."""
USE_DIFFUSERS_LAYOUT = (
    "set backbone.path to a folder in the diffusers layout (with model_index.json), "
    "or remove that setting and run `magicid models fetch --recipe RECIPE` to download one"
)
"""The suggested action for a video model in an unsupported layout."""
UPLOADING = "magicid-uploading"  # This marker file exists while a folder is being uploaded to an object store.
PREPARED = "prepared"  # This subfolder holds the optional 16-bit copies of a video model's parts.
WEIGHT_SUFFIXES = (".safetensors", ".gguf", ".pth", ".pt", ".ckpt", ".bin")

_LFS_POINTER = b"version https://git-lfs.github.com/spec/"
_PICKLE_PREFIX_BYTES = 1 << 20  # A legacy checkpoint names its first tensors within this many bytes.


def is_hidden(name: str) -> bool:
    """Return whether a relative path names a hidden file or a file in a hidden folder. No model includes those."""
    return "/." in f"/{name}"


def damaged_model_error(problem: str) -> BackboneError:
    """Return the error for an incomplete or damaged model folder."""
    return BackboneError(problem, FETCH)


def single_file_error(location: str) -> BackboneError:
    """Return the error for a model location that is a file, such as a ComfyUI or GGUF checkpoint."""
    return BackboneError(
        f"{storage.public_name(location)} is a single file, but a model location must be a folder",
        "use the model's folder; for the video model, set backbone.path to a folder in the diffusers layout "
        "(with model_index.json), because single-file and GGUF checkpoints are not supported",
    )


@dataclass(frozen=True)
class Files:
    """A recursive listing of a model folder.

    Attributes:
        location: The folder's path or object-store URL.
        sizes: Each file's size in bytes, by relative path. Hidden files are excluded.
    """

    location: str
    sizes: Mapping[str, int]

    @classmethod
    def at(cls, location: str | Path) -> Files:
        """List a folder. Raises StorageError if it cannot be listed, and BackboneError if it is a single file."""
        folder = str(location).rstrip("/")
        sizes = storage.file_sizes(folder)
        if sizes.get(""):  # An object store lists a file as its own only entry, with an empty relative path.
            raise single_file_error(folder)
        return cls(folder, {name: size for name, size in sizes.items() if not is_hidden(name)})

    @property
    def remote(self) -> bool:
        """Whether the folder is in an object store, where every read is a network request."""
        return "://" in self.location

    def part(self, name: str) -> Files:
        """Return the listing of a subfolder. Raises BackboneError if it does not exist."""
        inside = {file[len(name) + 1 :]: size for file, size in self.sizes.items() if file.startswith(f"{name}/")}
        if not inside:
            raise damaged_model_error(f"there is no folder {self.display_name(name)}")
        return Files(f"{self.location}/{name}", inside)

    def display_name(self, name: str = "") -> str:
        """Return the location of the folder, or of a file in it, for use in messages."""
        return storage.public_name(f"{self.location}/{name}".rstrip("/"))

    def open(self, name: str) -> BinaryIO:
        """Open a file for reading. Raises BackboneError if it is missing or is a git-lfs pointer."""
        if name not in self.sizes:
            raise damaged_model_error(f"{self.display_name(name)} is missing")
        if self.remote:
            fs, path = storage.open_fs(f"{self.location}/{name}")
            stream = cast(BinaryIO, fs.open(path, "rb"))
        else:
            stream = Path(self.location, name).open("rb")  # noqa: SIM115 -- The caller closes it.
        if stream.read(len(_LFS_POINTER)) == _LFS_POINTER:
            stream.close()
            raise BackboneError(
                f"{self.display_name(name)} is a git-lfs pointer instead of the actual file",
                f"run `git lfs pull` in that folder; alternatively, {FETCH}",
            )
        stream.seek(0)
        return stream

    def json(self, name: str) -> dict[str, Any]:
        """Read a file as a JSON object. Raises BackboneError if it is missing or invalid."""
        with self.open(name) as stream:
            try:
                content = json.load(stream)
            except ValueError as error:
                raise damaged_model_error(f"{self.display_name(name)} is not JSON: {error}") from error
        if not isinstance(content, dict):
            raise damaged_model_error(f"{self.display_name(name)} is not a JSON object")
        return content

    def tensors(self, name: str) -> list[str]:
        """Return the tensor names in a safetensors file. Raises BackboneError if it is truncated or invalid."""
        return list(self.header(name))

    def header(self, name: str) -> dict[str, dict[str, Any]]:
        """Return each tensor's `dtype`, `shape` and `data_offsets` in a safetensors file. Raises like `tensors`."""
        size = self.sizes.get(name, 0)
        with self.open(name) as stream:
            length = int.from_bytes(stream.read(8), "little")
            try:
                header = json.loads(stream.read(length)) if length <= size else None
                # A header that is no mapping raises AttributeError, which is reported below.
                entries = {key: value for key, value in header.items() if key != "__metadata__"}  # type: ignore[union-attr]
                expected_size = 8 + length + max((entry["data_offsets"][1] for entry in entries.values()), default=0)
            except (ValueError, AttributeError, KeyError, TypeError) as error:
                raise damaged_model_error(
                    f"{self.display_name(name)} is not a safetensors file, or its header is truncated"
                ) from error
        if size != expected_size:
            raise damaged_model_error(
                f"{self.display_name(name)} is damaged: it has {size} bytes, but its header implies {expected_size}"
            )
        return entries

    def pickled(self, name: str) -> tuple[bool, bytes]:
        """Inspect a pickled PyTorch file without unpickling it.

        Returns:
            A flag that is True for a TorchScript file, and raw pickle bytes that can be searched for tensor names.

        Raises:
            BackboneError: The file is truncated or is not a PyTorch file.
        """
        with self.open(name) as stream:
            start = stream.read(2)
            stream.seek(0)
            if start == b"\x80\x02":  # The format before torch 1.6.
                return False, stream.read(_PICKLE_PREFIX_BYTES)
            try:
                with zipfile.ZipFile(stream) as archive:
                    names = archive.namelist()
                    data = next(entry for entry in names if entry.endswith("data.pkl"))
                    return any("/code/" in entry for entry in names), archive.read(data)
            except (zipfile.BadZipFile, StopIteration) as error:
                raise damaged_model_error(
                    f"{self.display_name(name)} is not a PyTorch file, or it is truncated"
                ) from error
