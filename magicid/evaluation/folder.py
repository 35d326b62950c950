"""Evaluates a folder of externally generated clips with the same metrics as a run's own clips.

An index file `clips.jsonl` describes one clip per line:

    {"file": "ada/1.mp4", "identity": "ada", "prompt": "a person nods", "seed": 1}

Without an index, each path gives the identity and the prompt:

    ada/a person nods on the beach.mp4       one person
    ada/a person nods on the beach #7.mp4    with a seed
    ada+bruno/a woman and a man talk.mp4     several people in one clip
    anything.mp4                             no identity, as in a reference set for the Fréchet video distance
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

from magicid import storage
from magicid.errors import MagicIDError, StorageError, error_message
from magicid.evaluation._foreign_clips import ForeignClip, PersonReferences, measure_foreign_clip
from magicid.evaluation.metrics import Metrics
from magicid.rewards.identity import references_of
from magicid.schema import MetricRow

if TYPE_CHECKING:
    from magicid.people.manifests import ManifestRow

INDEX = "clips.jsonl"
_VIDEOS = (".mp4", ".mov", ".mkv", ".webm", ".avi")
_SEED = re.compile(r"\s*#(\d+)$")


def list_clips(folder: str, *, of_people: bool = True) -> list[ForeignClip]:
    """List the clips in a folder, using its `clips.jsonl` index or, without an index, the paths of its video files.

    A path must have the form `<identity>/<prompt>.mp4`. With `of_people=False`, video files may have any path.

    Raises:
        StorageError: The folder has no clips, or an index line or path is malformed.
    """
    index = storage.join(folder, INDEX)
    if storage.exists(index):
        lines = storage.read_bytes(index).decode().splitlines()
        clips = [_from_line(folder, number, line, of_people) for number, line in enumerate(lines, 1) if line.strip()]
    else:
        names = [name for name in storage.list_relative(folder) if name.lower().endswith(_VIDEOS)]
        clips = [
            _from_path(folder, name) if of_people else ForeignClip(storage.join(folder, name), "", "", 0)
            for name in sorted(names)
        ]
    if not clips:
        raise StorageError(
            f"{folder} holds no clips", f"add a {INDEX} index, or add videos named <identity>/<prompt>.mp4"
        )
    return clips


def _from_line(folder: str, number: int, line: str, of_people: bool) -> ForeignClip:
    try:
        row = json.loads(line)
        file = _text(row, "file")
        # A reference set uses neither its people nor its prompts.
        person, prompt = (_text(row, key) if of_people else str(row[key] or "") for key in ("identity", "prompt"))
        seed = _seed(row.get("seed", 0))
    except (ValueError, KeyError, TypeError) as error:
        raise StorageError(
            f"{INDEX}, line {number}: {error_message(error)}",
            "each line needs file, identity and prompt, and may have a whole seed",
        ) from error
    return ForeignClip(storage.join(folder, file), person, prompt, seed)


def _text(row: dict[str, Any], key: str) -> str:
    if type(row[key]) not in (str, int, float) or row[key] != row[key]:  # Data frames write a missing value as NaN.
        raise ValueError(f"{key} must be text, not {json.dumps(row[key])}")
    return str(row[key])


def _seed(value: Any) -> int:
    if (isinstance(value, float) and not value.is_integer()) or not -(2**63) <= int(value) < 2**63:
        raise ValueError(f"the seed must be a whole number that fits in 64 bits, not {value}")
    return int(value)


def _from_path(folder: str, name: str) -> ForeignClip:
    path = PurePosixPath(name)
    if len(path.parts) != 2:
        raise StorageError(f"{name} is not <identity>/<prompt>.mp4", f"rename the file, or add a {INDEX} index")
    seed = _SEED.search(path.stem)
    prompt = _SEED.sub("", path.stem)
    return ForeignClip(storage.join(folder, name), path.parts[0], prompt, int(seed[1]) if seed else 0)


def measure_one(
    clip: ForeignClip, people: dict[str, PersonReferences] | None, metrics: Metrics, method: str
) -> MetricRow:
    """Measure one clip and return its metrics as a row labelled with `method`.

    `people` maps identity ids to their reference photos and face embeddings. If it is None, face similarity is not
    measured. If the clip is unreadable or its identity is unknown, the row has null metrics and `error` gives the
    reason.
    """
    return measure_foreign_clip(clip, people, metrics, method, lambda error: None)


def read_people(
    rows: Sequence[ManifestRow], metrics: Metrics, decode: Callable[[str], Any]
) -> dict[str, PersonReferences]:
    """Load each manifest row's photos and embed their faces with the evaluation's face recogniser.

    People without a usable photo are omitted.

    Args:
        decode: Function that takes a photo's path or URL and returns its RGB pixels (H, W, 3). If it raises
            MagicIDError, the photo is skipped.

    Raises:
        StorageError: No person has a usable photo.
    """
    people = {}
    for row in rows:
        photos = []
        for location in row.photos:
            try:
                photos.append(decode(location))
            except MagicIDError:
                continue
        references = references_of(photos, metrics.faces) if metrics.faces else None
        if photos and (metrics.faces is None or references is not None):
            people[row.id] = PersonReferences(references, photos)
    if not people:
        raise StorageError("no identity in the manifest has a photo with a face", "check the manifest's photos")
    return people
