"""Quotes a location for the commands that messages suggest."""

from __future__ import annotations

import shlex

from magicid.storage.locations import public_name


def as_argument(location: str) -> str:
    """Return a location's public name for a suggested command, quoted if a shell would otherwise split it."""
    return shlex.quote(public_name(location))
