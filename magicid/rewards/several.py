"""The identity reward for a clip with several people, which matches faces to people one-to-one by similarity."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import linear_sum_assignment

from magicid.models.backbones.regions import follow
from magicid.rewards.identity import Face
from magicid.rewards.matching import FrameFaces, excused_frames, scale_by_coverage, without_bystanders
from magicid.schema import FRAME_DEFINITION, PERSON_DEFINITION


@dataclass(frozen=True)
class Likenesses:
    """The face similarities of one clip's K people, in the order in which the people were given.

    Attributes:
        right: (K,) the mean cosine between each person's photos and their matched face, or 0 for an unmatched person.
        wrong: (K,) the mean cosine between each person's matched face and the other people's photos, or NaN if no face
            was matched to them.
        seen: the fraction of frames that show at least as many faces as there are people.
        undiscounted: (K,) `right` before a person's absence lowered it, or None if absence does not lower it.
    """

    right: NDArray[np.float64]
    wrong: NDArray[np.float64]
    seen: float
    undiscounted: NDArray[np.float64] | None = None

    @property
    def reward(self) -> float:
        """The lowest face similarity (-1..1) among the people, so that a good match cannot hide a poor one."""
        return float(self.right.min())

    @property
    def over_all_frames(self) -> float:
        """The lowest face similarity (-1..1) if every frame with too few faces counts as 0."""
        return float((self.right if self.undiscounted is None else self.undiscounted).min()) * self.seen


def likenesses(
    frames: Sequence[Sequence[Face]],
    people: Sequence[NDArray[Any]],
    definition: str = PERSON_DEFINITION,
    duration_s: float | None = None,
) -> Likenesses | None:
    """Return how closely a clip's faces resemble each of several people.

    `frames` holds the faces detected in each frame. `people` holds each person's unit face embeddings, one row per
    photo.

    Each face is tracked and matched to one person for the whole clip, so a face that changes identity scores low.
    Under the `definition` "person", bystanders are ignored, and a person's absence lowers their score as it does in
    `matching.match_person`. `duration_s` is the clip's duration in seconds.

    Returns:
        None if no frame has a face.
    """
    if definition != FRAME_DEFINITION:
        kept = without_bystanders([FrameFaces.of(faces) for faces in frames], people)
        frames = [[faces[index] for index in indices] for faces, indices in zip(frames, kept)]
    detections = [np.array([[*face.box, face.score] for face in faces]).reshape(-1, 5) for faces in frames]
    track_count = min(len(people), max(map(len, detections)))
    tracks = follow(detections, track_count) if track_count else None
    if tracks is None:
        return None
    cosine = np.empty((track_count, len(people)))
    for row, track in zip(cosine, tracks):
        faces = np.stack([frames[frame][face].embedding for frame, face in enumerate(track) if face >= 0])
        row[:] = [(faces @ photos.T).mean() for photos in people]
    right = np.zeros(len(people))
    undiscounted = np.zeros(len(people))
    wrong = np.full(len(people), np.nan)
    for track, person in zip(*linear_sum_assignment(-cosine)):
        right[person] = undiscounted[person] = cosine[track, person]
        if definition != FRAME_DEFINITION:
            seen = np.flatnonzero(tracks[track] >= 0).tolist()
            excused = excused_frames(seen, len(frames), duration_s, last_seen=seen[-1])
            right[person] = scale_by_coverage(right[person], len(seen) / (len(frames) - excused))
        if len(people) > 1:
            wrong[person] = np.delete(cosine[track], person).mean()
    all_seen = float(np.mean([len(boxes) >= len(people) for boxes in detections]))
    return Likenesses(right, wrong, all_seen, undiscounted)
