"""Chooses the torch device."""

from __future__ import annotations


def device_name(name: str = "auto") -> str:
    """Resolve `auto` to `cuda` if torch can use a GPU and to `cpu` otherwise. Other names are returned unchanged."""
    if name != "auto":
        return name
    import torch  # takes seconds, which a command that names its device need not wait for

    return "cuda" if torch.cuda.is_available() else "cpu"
