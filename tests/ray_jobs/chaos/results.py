"""Reads the results of a run, by which a disturbed run is compared with an undisturbed one."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from magicid import adapters, storage
from magicid.clips import mp4 as clips
from tests.ray_jobs.chaos.places import Place


@dataclass(frozen=True)
class Reference:
    """The results of an undisturbed run."""

    adapters: dict[str, str]  # the hash of each identity's only published adapter
    clips: frozenset[str]
    files: int
    seconds: float
    out: str


def reference(place: Place, seconds: float = 0.0) -> Reference:
    """Read the results of an undisturbed run."""
    found = published(place)
    assert all(len(hashes) == 1 for hashes in found.values())
    first = {name: hashes[0] for name, hashes in found.items()}
    return Reference(first, clip_names(place), place.made(), seconds, place.out)


def whole(name: str, files: dict[str, str]) -> bool:
    """Return whether a file is final. An adapter's files are final once its manifest, written last, exists."""
    folder = name.rsplit("/", 1)[0]
    return not name.startswith("adapters/") or f"{folder}/manifest.json" in files


def published(place: Place) -> dict[str, list[str]]:
    """Return the hashes of the weights of all published versions, by identity id."""
    people = sorted({name.split("/")[1] for name in place.files() if name.startswith("adapters/")})
    found: dict[str, list[str]] = {}
    for person in people:
        versions = adapters.list_versions(place.out, person)
        found[person] = [storage.sha256_bytes(storage.read_bytes(version.weights)) for version in versions]
    return found


def clip_names(place: Place) -> frozenset[str]:
    """Return the file names of the finished clips."""
    return frozenset(name.rsplit("/", 1)[1] for name in place.files() if name.endswith(".mp4"))


def in_flight(files: dict[str, str]) -> int:
    """Return the number of clips that have a recorded attempt but no video yet."""
    begun = {m.group(1) for name in files if (m := re.match(r"attempts/[^/]+/([0-9a-f]{20,})\.json$", name))}
    return len(begun - {name.rsplit("/", 1)[1].removesuffix(".mp4") for name in files if name.endswith(".mp4")})


def unreadable(place: Place, files: dict[str, str]) -> list[str]:
    """Parse each file according to its format, and return a message for each one that is corrupt."""
    readers: dict[str, Callable[[str], Any]] = {
        ".parquet": storage.read_table,
        ".json": storage.read_json,
        ".safetensors": storage.read_arrays,
        ".mp4": lambda location: clips.decode_mp4(storage.read_bytes(location)),
    }
    broken = []
    for name in files:
        try:
            readers.get(Path(name).suffix, storage.read_bytes)(storage.join(place.out, name))
        except Exception as error:
            broken.append(f"{name} cannot be read: {error}")
    return broken
