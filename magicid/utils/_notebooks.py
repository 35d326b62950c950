"""Handles MPLBACKEND, which a notebook passes on to its commands even if they run in another environment."""

from __future__ import annotations

import importlib.util
import os

_PACKAGES = {"inline": "matplotlib_inline", "widget": "ipympl", "ipympl": "ipympl"}  # by the backend's short name


def drop_missing_plot_backend() -> None:
    """Unset MPLBACKEND if this environment lacks its package, because matplotlib could then not be imported."""
    backend = os.environ.get("MPLBACKEND", "")
    is_module = backend.startswith("module://")
    package = backend.removeprefix("module://").partition(".")[0] if is_module else _PACKAGES.get(backend)
    if package and not importlib.util.find_spec(package):
        del os.environ["MPLBACKEND"]
