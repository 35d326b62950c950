"""Recognise that all of a person's photos are stills of one video, which flatters the measured likeness."""

from __future__ import annotations

import re
from collections.abc import Sequence

from magicid.schema import Identity

ONE_VIDEO = "all reference pictures come from one video"
REMARK = f"{ONE_VIDEO}, which flatters the measured likeness: add photos from other days and places"
# Every still is named after its video and its time. An uploaded one also has a random ending.
_STILL = re.compile(r"(.+)-\d{6,}ms\.jpg(?:\.[0-9a-f]+)?")


def are_from_one_video(locations: Sequence[str]) -> bool:
    """Return whether these files are all named like stills of the same video."""
    videos = {match and match[1] for match in map(_STILL.fullmatch, locations)}
    return len(videos) == 1 and None not in videos


def has_one_video(person: Identity) -> bool:
    """Return whether a checked person's photos all come from one video."""
    # Earlier versions stored no remark, but only a video gives several photos from one file.
    return REMARK in person.warnings or len(person.originals) == 1 < len(person.photos)
