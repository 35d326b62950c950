"""The head motion metric, which measures how far the head moves per second.

It is the path length of the head pose. The pose is smoothed first, so flicker and jitter do not increase the metric.

For clips of the synthetic face world, poses come from a regressor trained on the renderer's ground truth
(`magicid.world.pose`). For other videos, they are derived from the face detector's five landmarks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from magicid.evaluation.metrics.motion import MOTION_FPS, subsample_frames
from magicid.evaluation.metrics.sample import Columns, Sample, run_in_batches
from magicid.rewards.matching import MAX_FACES, FrameFaces, match_person
from magicid.schema import FRAME_DEFINITION, PERSON_DEFINITION
from magicid.world.head_motion import head_motion

if TYPE_CHECKING:
    from magicid.rewards.identity import IdentityReward

LEAST_FRAMES = 5


class PoseEstimator(Protocol):
    """A model that estimates the head pose in each frame."""

    def poses(self, frames: NDArray[np.uint8]) -> NDArray[np.float32]:
        """Return the head poses (B, F, 6) for B clips of F frames, (B, F, H, W, 3). Frames without a head get NaN.

        A pose consists of x and y (in half head heights), yaw and pitch (-1..1), roll (radians) and log size.
        """


class PoseMetrics:
    """Computes the `head_motion` metric: the distance that the head pose travels per second."""

    columns = ("head_motion",)

    def __init__(self, estimator: PoseEstimator) -> None:
        self.estimator = estimator

    def measure(self, samples: Sequence[Sample]) -> list[Columns]:
        clips = [replace(sample, frames=subsample_frames(sample.frames, sample.fps)) for sample in samples]
        if isinstance(self.estimator, LandmarkPose):
            poses = [self.estimator.clip_poses(clip.frames, clip.references) for clip in clips]
        else:
            poses = run_in_batches(self.estimator.poses, clips)
        rates = [sample.fps / max(1, round(sample.fps / MOTION_FPS)) for sample in samples]
        return list(map(head_motion_columns, poses, rates, strict=False))


def head_motion_columns(poses: NDArray[Any], rate: float) -> Columns:
    """Compute a clip's `head_motion` metric from its per-frame poses (frames, 6), sampled `rate` times per second.

    Missing poses are interpolated. If the clip is too short, or more than half of its frames show no head, the result
    contains only an `error` entry.
    """
    has_head = ~np.isnan(poses).any(1)
    if len(poses) < LEAST_FRAMES or has_head.sum() * 2 < len(poses):
        return {"error": f"head_motion: a head is seen in {int(has_head.sum())} of {len(poses)} frames"}
    times = np.arange(len(poses))
    interpolated = np.stack(
        [np.interp(times, times[has_head], column[has_head]) for column in np.asarray(poses, np.float64).T], 1
    )
    return {"head_motion": head_motion(interpolated, rate)}


class LandmarkPose:
    """Estimates head poses from the five landmarks of a face. Use it when no trained pose regressor applies.

    The head's size is estimated as half a head height = 1.5 x the eye-to-mouth distance. Yaw and pitch follow from the
    position of the nose relative to the eyes and the mouth.

    Args:
        definition: "person" follows the face that matches the person, and "frame" takes each frame's largest face.
    """

    def __init__(self, faces: IdentityReward, definition: str = PERSON_DEFINITION) -> None:
        self.faces = faces
        self.definition = definition

    def poses(self, frames: NDArray[np.uint8]) -> NDArray[np.float32]:
        return np.stack([self.clip_poses(clip) for clip in frames])

    def clip_poses(self, frames: NDArray[np.uint8], references: NDArray[Any] | None = None) -> NDArray[np.float32]:
        """Return one clip's poses (F, 6). Without the person's embeddings (photos, D), the largest face is taken."""
        found = [FrameFaces.of(self.faces.detect(frame)[:MAX_FACES]) for frame in frames]
        track = {number: 0 for number, faces in enumerate(found) if len(faces)}
        if references is not None and self.definition != FRAME_DEFINITION:
            match = match_person(found, references, duration_s=None)
            track = match.faces if match else {}
        rows = np.full((len(frames), 6), np.nan, np.float32)
        for number, face in track.items():
            rows[number] = landmark_pose(found[number].landmarks[face])
        rows[:, :2] /= np.exp(np.nanmean(rows[:, 5])) if not np.isnan(rows[:, 5]).all() else 1
        return rows


def landmark_pose(landmarks: NDArray[Any]) -> NDArray[np.float64]:
    """Estimate a head pose (x, y, yaw, pitch, roll, size) from five face landmarks.

    (x, y) is the midpoint between the eyes and the mouth, in pixels. The size is log(half the head height in pixels).

    Args:
        landmarks: Pixel coordinates (5, 2) of the left eye, right eye, nose, left mouth corner and right mouth corner.
    """
    points = np.asarray(landmarks, dtype=np.float64)
    eyes = points[:2].mean(0)
    nose = points[2]
    mouth = points[3:].mean(0)
    eye_line = points[1] - points[0]
    roll = float(np.arctan2(eye_line[1], eye_line[0]))
    rotation = np.array([[np.cos(roll), np.sin(roll)], [-np.sin(roll), np.cos(roll)]])
    down = rotation @ (mouth - eyes)
    middle = (eyes + mouth) / 2
    unit = 1.5 * max(float(np.hypot(*(mouth - eyes))), float(np.hypot(*eye_line)), 1e-6)
    offset = rotation @ (nose - middle) / unit
    yaw = offset[0] / 0.37
    pitch = (offset[1] + 0.02 * np.sign(down[1])) / 0.23
    return np.array([*middle, np.clip(yaw, -2, 2), np.clip(pitch, -2, 2), roll, np.log(unit)])
