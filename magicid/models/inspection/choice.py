"""Selects the files to load from a model folder when publishers use several layouts."""

from __future__ import annotations

from collections.abc import Iterable

CLIP_NETWORKS = ("clip", "siglip")
"""The supported `model_type` values of joint image and text embedding models."""


def onnx_folder(names: Iterable[str]) -> str:
    """Return the subfolder with all of a face pack's ONNX files (as in antelopev2.zip), or "" for the top level."""
    folders = {name.rpartition("/")[0] for name in names if name.endswith(".onnx")}
    return folders.pop() if len(folders) == 1 else ""


def raft_file(names: Iterable[str]) -> str | None:
    """Return a RAFT folder's weights file: model.safetensors, or else the only .pth file, or else None."""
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
