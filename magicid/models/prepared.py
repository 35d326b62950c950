"""Finds the prepared copies of a video model's float32 parts, which hold the weights in the GPU's 16-bit precision.

A copy is in `prepared/DTYPE/PART` inside the model's folder, so it does not change the base model's hash. Its manifest
names the hashes of the original's files and of its own. `download/preparing.py` writes the copies.
"""

from __future__ import annotations

import importlib
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from magicid.errors import BackboneError
from magicid.models.download import remote_hashes
from magicid.models.inspection.files import PREPARED, Files
from magicid.models.record import file_hashes

if TYPE_CHECKING:
    import torch

MANIFEST = "magicid-copy.json"
_log = logging.getLogger(__name__)


class Manifest(BaseModel):
    """The description of a finished copy.

    Attributes:
        sha256: the hashes of the original's and the copy's files, by their paths in the model's folder.
        rounded: the names of the tensors that the copy holds in 16 bits.
    """

    sha256: dict[str, str]
    rounded: list[str]

    def is_lossless_for(self, weights: Mapping[str, torch.Tensor]) -> bool:
        """Return whether a loaded model has 16 bits wherever the copy has. A newer library may keep more in float32."""
        return all(weights[name].element_size() == 2 for name in self.rounded if name in weights)


def subfolder(part: str, dtype: str | torch.dtype) -> str:
    """Return the path of a part's copy, relative to the model's folder."""
    return f"{PREPARED}/{str(dtype).removeprefix('torch.')}/{part}"


def model_files(files: Files, folder: str) -> list[str]:
    """Return the paths of the weight and configuration files that are directly in a subfolder of a model."""
    inside = (name for name in files.sizes if name.rpartition("/")[0] == folder)
    return sorted(name for name in inside if name.endswith((".safetensors", ".json")) and not name.endswith(MANIFEST))


def hashes(files: Files, names: list[str]) -> dict[str, str]:
    """Return the SHA-256 of some files of a local or remote model. Raises StorageError."""
    if files.remote:
        return remote_hashes.of_model(files.location, names.__contains__)
    return file_hashes(Path(files.location), names)


def current_manifest(files: Files, part: str, dtype: str | torch.dtype) -> Manifest | None:
    """Return the manifest of a part's copy, or None if the copy is missing, partial, damaged or outdated."""
    copy = subfolder(part, dtype)
    try:
        manifest = Manifest.model_validate(files.json(f"{copy}/{MANIFEST}"))
        names = model_files(files, part) + model_files(files, copy)
        return manifest if manifest.sha256.keys() == set(names) and manifest.sha256 == hashes(files, names) else None
    except (BackboneError, OSError, ValueError):
        return None


def part_class(files: Files, part: str) -> Any:
    """Return the class of a pipeline's part, or None if it is not a class of diffusers or transformers."""
    library, name = files.json("model_index.json").get(part) or ("", "")
    return getattr(importlib.import_module(library), name, None) if library in ("diffusers", "transformers") else None


def load_part(folder: Path, part: str, dtype: torch.dtype) -> torch.nn.Module | None:
    """Load a pipeline's part from its copy, or return None if the caller must load the original."""
    if manifest := _manifest_for_loading(folder, part, dtype):
        module: torch.nn.Module = part_class(Files.at(folder), part).from_pretrained(
            folder / subfolder(part, dtype), dtype=dtype, use_safetensors=True, local_files_only=True
        )
        if manifest.is_lossless_for(module.state_dict()):
            return module
        _warn(folder / subfolder(part, dtype), "has less precision than the installed libraries use")
    return None


def weights_folder(folder: Path, part: str, dtype: torch.dtype, weights: Mapping[str, torch.Tensor]) -> Path:
    """Return the folder from which to fill a model's existing `weights` with a part: its copy, or else the original."""
    manifest = _manifest_for_loading(folder, part, dtype)
    return folder / (subfolder(part, dtype) if manifest and manifest.is_lossless_for(weights) else part)


def _manifest_for_loading(folder: Path, part: str, dtype: torch.dtype) -> Manifest | None:
    copy = folder / subfolder(part, dtype)
    if not copy.is_dir():
        return None
    if not (manifest := current_manifest(Files.at(folder), part, dtype)):
        _warn(copy, "is incomplete or outdated")
    return manifest


def _warn(copy: Path, problem: str) -> None:
    action = "remove the copy and run `magicid models fetch`; in a node's model cache, remove the whole cached model"
    _log.warning("the 16-bit copy %s %s, so the larger original is loaded: %s", copy, problem, action)
