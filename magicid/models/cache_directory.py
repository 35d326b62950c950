"""The directory in which a node keeps its copies of remote models and the hashes of model files."""

from __future__ import annotations

import os
from pathlib import Path

FOLDER = "MAGICID_MODEL_CACHE"
"""The environment variable that sets the cache directory."""


def cache_directory() -> Path:
    """Return this node's cache directory, whether or not it exists yet."""
    default = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "magicid", "models")
    return Path(os.environ.get(FOLDER) or default).expanduser()
