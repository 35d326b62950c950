"""The identity reward R_id for a clip with several people, which matches each face to the best-fitting person."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import linear_sum_assignment

from magicid.backbones.regions import follow
from magicid.rewards.identity import Face


@dataclass(frozen=True)
class Likenesses:
    """The face similarities of one clip's K people, in the order in which the people were given.

    Attributes:
        right: (K,) the mean cosine between each person's photos and their matched face, or 0 if none was matched.
        wrong: (K,) the mean cosine between that face and the other people's photos, or NaN if none was matched.
        seen: the fraction of frames that show at least as many faces as there are people.
    """

    right: NDArray[np.float64]
    wrong: NDArray[np.float64]
    seen: float

    @property
    def reward(self) -> float:
        """R_id (-1..1) of the least similar person, so that one person's likeness cannot compensate for another's."""
        return float(self.right.min())


def likenesses(frames: Sequence[Sequence[Face]], people: Sequence[NDArray[Any]]) -> Likenesses | None:
    """Score a clip from the faces in each frame and the unit embeddings (N, D) of each person's photos.

    Each face is tracked and matched to one person for the whole clip, so a face that changes identity scores low.

    Returns:
        None if no frame has a face.
    """
    detections = [np.array([[*face.box, face.score] for face in faces]).reshape(-1, 5) for faces in frames]
    track_count = min(len(people), max(map(len, detections)))
    tracks = follow(detections, track_count) if track_count else None
    if tracks is None:
        return None
    cosine = np.empty((track_count, len(people)))
    for row, track in zip(cosine, tracks):
        faces = np.stack([frames[frame][face].embedding for frame, face in enumerate(track) if face >= 0])
        row[:] = [(faces @ photos.T).mean() for photos in people]
    right, wrong = np.zeros(len(people)), np.full(len(people), np.nan)
    for track, person in zip(*linear_sum_assignment(-cosine)):
        right[person] = cosine[track, person]
        if len(people) > 1:
            wrong[person] = np.delete(cosine[track], person).mean()
    return Likenesses(right, wrong, float(np.mean([len(boxes) >= len(people) for boxes in detections])))
