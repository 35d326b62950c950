"""Finds the prepared copies of a video model's float32 parts, which hold the weights in the GPU's 16-bit precision.

A copy is in `prepared/DTYPE/PART` inside the model's folder, so it does not change the base model's hash. Its manifest
names the hashes of the original's files and of its own. `download/preparing.py` writes the copies.
"""

from __future__ import annotations

import importlib
import json
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from magicid.errors import BackboneError
from magicid.models.contents import Contents, LocalContents
from magicid.models.inspection.files import PREPARED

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
        """Return whether a loaded model has at most 16 bits wherever the copy has. A newer library may keep more."""
        return all(weights[name].element_size() <= 2 for name in self.rounded if name in weights)


def subfolder(part: str, dtype: str | torch.dtype) -> str:
    """Return the path of a part's copy, relative to the model's folder."""
    return f"{PREPARED}/{str(dtype).removeprefix('torch.')}/{part}"


def model_files(contents: Contents, folder: str) -> list[str]:
    """Return the paths of the weight and configuration files that are loaded from a subfolder of a model."""
    inside = (name for name in contents.loaded(folder) if name.rpartition("/")[0] == folder)
    return [name for name in inside if name.endswith((".safetensors", ".json")) and not name.endswith(MANIFEST)]


def current_manifest(contents: Contents, part: str, dtype: str | torch.dtype) -> Manifest | None:
    """Return the manifest of a part's copy, or None if the copy is missing, partial, damaged or outdated."""
    copy = subfolder(part, dtype)
    try:
        if f"{copy}/{MANIFEST}" not in contents.names(copy):
            return None
        manifest = Manifest.model_validate_json(contents.read(f"{copy}/{MANIFEST}"))
        originals = model_files(contents, part)
        copies = model_files(contents, copy)
        if not copies or [Path(name).name for name in originals] != [Path(name).name for name in copies]:
            return None
        # The manifest of an earlier release may also name stray files.
        return manifest if contents.hashes(originals + copies).items() <= manifest.sha256.items() else None
    except BackboneError, OSError, ValueError:
        return None


def part_class(contents: Contents, part: str) -> Any:
    """Return the class of a pipeline's part, or None if it is not a class of diffusers or transformers."""
    library, name = json.loads(contents.read("model_index.json")).get(part) or ("", "")
    return getattr(importlib.import_module(library), name, None) if library in ("diffusers", "transformers") else None


def load_part(contents: LocalContents, part: str, dtype: torch.dtype) -> torch.nn.Module | None:
    """Load a pipeline's part from its copy. Otherwise provide the original's files for the caller, and return None."""
    if manifest := _manifest_for_loading(contents, part, dtype):
        copy = subfolder(part, dtype)
        contents.provide(copy)
        module: torch.nn.Module = part_class(contents, part).from_pretrained(
            contents.folder / copy, dtype=dtype, use_safetensors=True, local_files_only=True
        )
        if manifest.is_lossless_for(module.state_dict()):
            return module
        _warn(contents.folder / copy, "has less precision than the installed libraries use")
    contents.provide(part)
    return None


def weight_files(
    contents: LocalContents, part: str, dtype: torch.dtype, weights: Mapping[str, torch.Tensor]
) -> list[Path]:
    """Return the files from which to fill a model's existing `weights` with a part: its copy, or else the original."""
    manifest = _manifest_for_loading(contents, part, dtype)
    files = contents.provide(subfolder(part, dtype) if manifest and manifest.is_lossless_for(weights) else part)
    return [file for file in files if file.suffix == ".safetensors"]


def _manifest_for_loading(contents: LocalContents, part: str, dtype: torch.dtype) -> Manifest | None:
    copy = contents.folder / subfolder(part, dtype)
    if not copy.is_dir():
        return None
    if not (manifest := current_manifest(contents, part, dtype)):
        _warn(copy, "is incomplete or outdated")
    return manifest


def _warn(copy: Path, problem: str) -> None:
    action = "remove the copy and run `magicid models fetch`; in a node's model cache, remove the whole cached model"
    _log.warning("the 16-bit copy %s %s, so the larger original is loaded: %s", copy, problem, action)
