"""Reads a configuration file of the video model without downloading the model."""

from __future__ import annotations

import json
from typing import Any

from magicid.errors import BackboneError, StorageError
from magicid.models.contents import LocalContents, RemoteContents
from magicid.models.locations import is_only_remote, resolve


def read_configuration(location: str, name: str) -> dict[str, Any] | None:
    """Return a model's JSON file, or None if it cannot be read. The check of the model's folder reports the cause."""
    try:
        contents = RemoteContents(location) if is_only_remote(location) else LocalContents(resolve(location))
        configuration = json.loads(contents.read(name))
    except BackboneError, StorageError, ValueError:
        return None
    return configuration if isinstance(configuration, dict) else None
