"""Reads tensors from pickled PyTorch checkpoints without executing code, and writes them as safetensors."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import Tensor


def read_tensors(file: Path) -> dict[str, Tensor]:
    """Return a checkpoint's tensors by name. Errors from `torch.load` propagate."""
    checkpoint = torch.load(file, map_location="cpu", weights_only=True)
    return {name: value for name, value in checkpoint.items() if isinstance(value, Tensor)}


def to_safetensors(file: Path, target: Path) -> None:
    """Write a checkpoint's tensors as safetensors."""
    # Clone the tensors, because safetensors rejects shared memory such as tied weights.
    save({name: value.clone().contiguous() for name, value in read_tensors(file).items()}, target)


def save(tensors: dict[str, Tensor], target: Path) -> None:
    """Write tensors as safetensors. The write is atomic, because other processes may be reading the folder."""
    partial = target.with_name(f".{target.name}.partial")
    save_file(tensors, str(partial), metadata={"format": "pt"})
    partial.replace(target)
