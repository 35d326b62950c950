"""Rejects a URL where a command needs a local path."""

from __future__ import annotations

from pathlib import Path

from magicid.errors import MagicIDError


def local_path(location: str) -> Path:
    """Return an argument as a path. Raises MagicIDError for a URL, which `Path` would turn into a folder like `s3:`."""
    path = location.removeprefix("file://")
    if "://" in path:
        raise MagicIDError(
            f"this command cannot use a {path.partition('://')[0]}:// URL here",
            "give a local path, and copy the files to or from the store yourself",
        )
    return Path(path)
