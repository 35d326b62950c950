"""The functions of `magicid.models.prepared` in version 0.3.0, which took a folder or its listing."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from magicid.models import prepared
from magicid.models.contents import LocalContents, contents_at
from magicid.models.inspection.files import Files

if TYPE_CHECKING:
    import torch


def model_files(files: Files, folder: str) -> list[str]:
    """Return the paths of the weight and configuration files that are loaded from a subfolder of a model."""
    return prepared.model_files(contents_at(files.location), folder)


def hashes(files: Files, names: list[str]) -> dict[str, str]:
    """Return the SHA-256 of some files of a local or remote model."""
    return contents_at(files.location).hashes(names)


def current_manifest(files: Files, part: str, dtype: str | torch.dtype) -> prepared.Manifest | None:
    """Return the manifest of a part's copy, or None if the copy is missing, partial, damaged or outdated."""
    return prepared.current_manifest(contents_at(files.location), part, dtype)


def part_class(files: Files, part: str) -> Any:
    """Return the class of a pipeline's part, or None if it is not a class of diffusers or transformers."""
    return prepared.part_class(contents_at(files.location), part)


def load_part(folder: Path, part: str, dtype: torch.dtype) -> torch.nn.Module | None:
    """Load a pipeline's part from its copy, or return None if the caller must load the original."""
    return prepared.load_part(LocalContents(folder), part, dtype)


def weights_folder(folder: Path, part: str, dtype: torch.dtype, weights: Mapping[str, torch.Tensor]) -> Path:
    """Return the folder from which to fill a model's existing `weights` with a part: its copy, or else the original."""
    files = prepared.weight_files(LocalContents(folder), part, dtype, weights)
    return files[0].parent if files else folder / part
