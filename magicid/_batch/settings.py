"""Keeps the options that affect all videos fixed for a destination, so that a forgotten option costs no video."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from magicid import storage
from magicid._delivery.destination import Destination
from magicid._videos.safeguards import Safeguards
from magicid.errors import MagicIDError

_FILE = "options.json"


def fixed_options(overrides: Mapping[str, Any], safeguards: Safeguards) -> list[str]:
    """Return the options that a resumed job must repeat. Others, such as those that save memory, may change."""
    switches = {"--moderation": safeguards.moderation, "--visible-label": safeguards.visible_label}
    sampling = [f"--{key}={value}" for key, value in overrides.items() if key.startswith(("sampling.", "fast."))]
    return sorted([*map(storage.public_text, sampling), *(name for name, is_on in switches.items() if is_on)])


def check(destination: Destination, options: list[str]) -> None:
    """Raise MagicIDError if the destination holds results of other options."""
    file = destination.state.path(_FILE)
    if storage.exists(file) and (stored := storage.read_json(file)) != options and destination.receipts():
        before, now = (" ".join(each) or "the default options" for each in (stored, options))
        problem = f"{storage.public_name(destination.location)} was started with {before}, but this job has {now}"
        raise MagicIDError(problem, "repeat the earlier options, or choose another --out")


def store(destination: Destination, options: list[str]) -> None:
    """Record the options for `check`. Raises StorageError."""
    storage.write_json(destination.state.path(_FILE), options)
