"""Detects whether a clip shows a person's face more than once at the same time."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from magicid.rewards.identity import Face, FloatArray

MIN_SHARE = 1 / 8  # An estimate. It needs two of 16 rated frames, because a stranger can match once by chance.


def duplicate_faces(frames: Sequence[Sequence[Face]], people: Sequence[FloatArray], same_person: float) -> list[bool]:
    """Return, for each person, whether several faces are verified as them in at least `MIN_SHARE` of the frames.

    A face counts only for the person whom it matches best, so two similar people are not each other's copies.

    Args:
        frames: The faces of all frames, or of evenly spaced ones.
        people: The unit embeddings (photos, D) of each person's photos.
        same_person: The lowest cosine at which a face is verified.
    """
    counts = np.zeros((len(frames), len(people)), int)
    for frame_counts, faces in zip(counts, frames):
        for face in faces:
            cosines = np.array([(photos @ face.embedding).mean() for photos in people])
            if cosines.max() >= same_person:
                frame_counts[cosines.argmax()] += 1
    return [bool(share >= MIN_SHARE) for share in (counts > 1).mean(0)]
