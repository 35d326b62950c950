"""Selects the files to load from a model folder, for models that are published in more than one layout."""

from __future__ import annotations

from collections.abc import Iterable

CLIP_NETWORKS = ("clip", "siglip")
"""The supported `model_type` values of joint image and text embedding models."""


def onnx_folder(names: Iterable[str]) -> str:
    """Return the subfolder that contains all ONNX files, given the relative file paths in a face model folder.

    Some archives, such as antelopev2.zip, unpack into a subfolder. The result is "" if the ONNX files are at the top
    level or are not all in one folder.
    """
    folders = {name.rpartition("/")[0] for name in names if name.endswith(".onnx")}
    return folders.pop() if len(folders) == 1 else ""


def raft_file(names: Iterable[str]) -> str | None:
    """Return the name of the weights file among the files of a RAFT folder, or None if it cannot be determined.

    model.safetensors is preferred. Otherwise the folder must have exactly one .pth file.
    """
    top_level = [name for name in names if "/" not in name]
    pickled = [name for name in top_level if name.endswith(".pth")]
    if "model.safetensors" in top_level:
        return "model.safetensors"
    return pickled[0] if len(pickled) == 1 else None


def clip_file(names: Iterable[str]) -> str:
    """Return a CLIP folder's weights file, preferring safetensors to the older pytorch_model.bin."""
    present = set(names)
    has_safetensors = any(name.startswith("model.safetensors") for name in present)
    return "pytorch_model.bin" if "pytorch_model.bin" in present and not has_safetensors else "model.safetensors"
