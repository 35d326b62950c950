"""Measures one clip that another program has generated."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from magicid import schema, storage
from magicid._faults import reading_input
from magicid.clips.mp4 import read_clip
from magicid.errors import GpuMemoryError, MagicIDError, StorageError
from magicid.evaluation.metrics import COLUMNS, Metrics, Sample
from magicid.schema import MetricRow
from magicid.utils import ids


@dataclass(frozen=True)
class ForeignClip:
    """An externally generated clip. `location` is its path or URL."""

    location: str
    identity_id: str
    prompt: str
    seed: int

    @property
    def clip_id(self) -> str:
        """A hash of the clip's location, identity, prompt and seed."""
        return storage.sha256_json([self.location, self.identity_id, self.prompt, self.seed])[:32]


@dataclass(frozen=True)
class PersonReferences:
    """The reference data that a person's clips are compared with.

    Attributes:
        references: Unit-norm face embeddings (N, D) of the person's N photos, from the evaluation's face recogniser.
        photos: The reference photos, RGB (H, W, 3).
        further: The face embeddings of each additional person, for clips that show several people.
    """

    references: NDArray[np.float32] | None
    photos: list[NDArray[np.uint8]]
    further: tuple[NDArray[np.float32], ...] = ()


def measure_foreign_clip(
    clip: ForeignClip,
    people: dict[str, PersonReferences] | None,
    metrics: Metrics,
    method: str,
    on_error: Callable[[Exception], None],
) -> MetricRow:
    """Act as `measure_one`, and pass the error that a row reports to `on_error`."""
    person = _references_for(clip.identity_id, people) if people is not None else PersonReferences(None, [])
    try:
        if person is None:
            raise StorageError(f"the manifest has no identity {clip.identity_id!r}", "correct the clip's identity")
        with reading_input():
            frames, fps = read_clip(clip.location)
        (values,) = metrics.measure_many(
            [Sample(frames, fps, clip.prompt, person.references, person.photos, person.further)]
        )
    except GpuMemoryError:
        raise  # a stored row would keep the clip from being measured again
    except MagicIDError as error:
        on_error(error)
        return failed_row(clip, method, error)
    return _row(clip, method, values)


def failed_row(clip: ForeignClip, method: str, error: MagicIDError) -> MetricRow:
    sizes = dict.fromkeys(("fps", "frames", "height", "width"), 0)
    return _row(clip, method, {**dict.fromkeys(COLUMNS), **sizes, "error": str(error)})


def _row(clip: ForeignClip, method: str, values: Mapping[str, object]) -> MetricRow:
    clip_fields = {
        "clip_id": clip.clip_id,
        "identity_id": clip.identity_id,
        "method": method,
        "prompt": clip.prompt,
        "seed": clip.seed,
        "video_uri": clip.location,
    }
    return schema.from_row(MetricRow, {**values, **clip_fields})


def _references_for(identity_id: str, people: dict[str, PersonReferences]) -> PersonReferences | None:
    """Return the reference photos and face embeddings of a clip's people, or None if any of them is unknown.

    `identity_id` names one person (`ada`) or several people (`ada+bruno`).
    """
    if person := people.get(ids.known_as(identity_id, people)):
        return person
    names = [ids.known_as(name, people) for name in identity_id.split("+")]
    members = [people[name] for name in names if name in people]
    if len(members) <= identity_id.count("+"):
        return None
    further = tuple(person.references for person in members[1:] if person.references is not None)
    return PersonReferences(members[0].references, [photo for person in members for photo in person.photos], further)
