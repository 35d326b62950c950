"""Choose stills among one person's frames: across the head's poses, and the best frames within each pose.

Every measure is compared only with the other frames of the video, so no shape of eyes or tone of skin is a defect.
The limits were chosen on 11 public videos with YuNet and SFace. For other face models, they are estimates.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from scipy.spatial.distance import pdist, squareform

from magicid.people.video_stills import _face_measures as measures
from magicid.rewards.identity import Face

_MIN_SHARPNESS = 0.75  # as a fraction of the person's median
_FULL_SHARPNESS = 1.2  # Higher values come from teeth, wrinkles or fingers.
_MAX_EXTRA_NOISE = 0.25  # above the person's lower quartile, because most of a video may be dim
_MAX_SCORE_DROP = 0.03  # below the median detection score. It must allow turned heads, so some covered faces pass.
# These two are fractions of the eye's upper quartile in the video. One eye may be lower, because a turn hides it.
_MIN_OPENNESS = 0.7
_MIN_OPENNESS_OF_ONE_EYE = 0.35
_FULL_OPENNESS = 0.85  # Higher values come from staring or glancing aside, which are no better.
_MAX_ODDNESS = 1.5  # as a multiple of the median
_PEERS = 1 / 3  # A frame is typical if this fraction of the frames resembles it.
_MIN_COMPARED = 8  # Fewer frames do not show what is typical.
_NEAR_FRACTION = 0.1  # of the video. Frames that are closer in time have much the same expression.
_NEAR_PENALTY = 0.15  # The quality that a frame loses at most for being near a better one.
_POSE_STEP = (0.12, 0.16)  # The width of one pose, in the units of `head_pose`. Talking changes the nod by less.


@dataclass(frozen=True, eq=False)
class Frame:
    """A frame that passes the photo rules, as a JPEG, with the measures of `_face_measures`."""

    seconds: float
    jpeg: bytes
    face: Face
    sharpness: float
    noise: float
    pose: NDArray[np.float32]
    openness: NDArray[np.float32]
    sketch: NDArray[np.float32]
    highlight: float
    area_px: int

    @classmethod
    def measure(cls, seconds: float, jpeg: bytes, pixels_HWC: NDArray[np.uint8], face: Face) -> Frame:
        """Measure the face in a JPEG's decoded pixels."""
        return cls(
            seconds,
            jpeg,
            face,
            *measures.sharpness_and_noise(pixels_HWC, face),
            pose=measures.head_pose(face),
            openness=measures.eye_openness(pixels_HWC, face),
            sketch=measures.sketch(pixels_HWC, face),
            highlight=measures.highlight_level(pixels_HWC, face),
            area_px=pixels_HWC.shape[0] * pixels_HWC.shape[1],
        )


def good_frames(frames: Sequence[Frame]) -> dict[Frame, float]:
    """Return the frames without a visible defect, in their order, each with a quality. At least one frame remains."""
    clear = _clearest(frames)
    openness = np.stack([frame.openness for frame in clear])
    openness = (openness / np.quantile(openness, 0.75, axis=0).clip(1e-6)).clip(max=1)
    oddness = _oddness(clear)
    sharpness = np.array([frame.sharpness for frame in clear])
    sharpness = (sharpness / max(np.median(sharpness), 1e-6)).clip(max=_FULL_SHARPNESS)
    quality = openness.clip(max=_FULL_OPENNESS).mean(axis=1) + sharpness / 4 - oddness / 2

    has_open_eyes = (openness.mean(axis=1) >= _MIN_OPENNESS) & (openness.min(axis=1) >= _MIN_OPENNESS_OF_ONE_EYE)
    turns = np.array([frame.pose[0] for frame in clear])
    is_turned = np.abs(turns - np.median(turns)) > measures.MIN_TURN  # A brief turn is unusual too, but it is wanted.
    is_good = has_open_eyes & (is_turned | (oddness <= _MAX_ODDNESS))
    is_good[quality.argmax()] = True
    return {clear[index]: float(quality[index]) for index in np.flatnonzero(is_good)}


def rank_across_poses(qualities: dict[Frame, float], count: int) -> list[Frame]:
    """Return up to `count` frames, ordered so that any number of first ones covers the poses as well as it can.

    Choosing distant embeddings instead would favour covered faces, because those resemble the person least.
    """
    usual_pose = np.median([frame.pose for frame in qualities], axis=0)
    by_pose: dict[tuple[int, ...], dict[Frame, float]] = defaultdict(dict)
    for frame, quality in qualities.items():
        by_pose[tuple(np.round((frame.pose - usual_pose) / _POSE_STEP).astype(int))][frame] = quality
    near_s = max(_NEAR_FRACTION * float(np.ptp([frame.seconds for frame in qualities])), 1e-6)
    poses = [_best_first(members, near_s) for members in by_pose.values()]

    # The best frame of the most frequent pose leads, and each next pose is the farthest from those before it.
    leaders = [members[0] for members in sorted(poses, key=len, reverse=True)]
    ranked = [leaders.pop(0)]
    while leaders:
        ranked.append(max(leaders, key=lambda frame: min(np.linalg.norm(frame.pose - each.pose) for each in ranked)))
        leaders.remove(ranked[-1])

    # The remaining places go to the poses in proportion to their frames, so no pose must supply its worst ones.
    shares = {frame: place / len(members) for members in poses for place, frame in enumerate(members) if place}
    return [*ranked, *sorted(shares, key=shares.__getitem__)][:count]


def _best_first(qualities: dict[Frame, float], near_s: float) -> list[Frame]:
    """Order frames by their quality, which is lowered within `near_s` seconds of a frame that comes before."""
    remaining = dict(qualities)
    ordered = []
    while remaining:
        best = max(remaining, key=remaining.__getitem__)
        ordered.append(best)
        del remaining[best]
        for frame in remaining:
            nearness = max(0.0, 1 - abs(frame.seconds - best.seconds) / near_s)
            remaining[frame] = min(remaining[frame], qualities[frame] - _NEAR_PENALTY * nearness)
    return ordered


def _clearest(frames: Sequence[Frame]) -> list[Frame]:
    """Drop the frames whose face is more blurred, noisy or hidden than usual. At least one frame remains."""
    max_noise = np.quantile([frame.noise for frame in frames], 0.25) + _MAX_EXTRA_NOISE
    clean = [frame for frame in frames if frame.noise <= max_noise]
    min_sharpness = _MIN_SHARPNESS * np.median([frame.sharpness for frame in clean])
    sharp = [frame for frame in clean if frame.sharpness >= min_sharpness]
    min_score = np.median([frame.face.score for frame in sharp]) - _MAX_SCORE_DROP
    return [frame for frame in sharp if frame.face.score >= min_score]


def _oddness(frames: Sequence[Frame]) -> NDArray[np.float64]:
    """Return how far each face is from the faces most like it, by its embedding and its pixels. The median is 1."""
    if len(frames) < _MIN_COMPARED:
        return np.ones(len(frames))
    peers = round(_PEERS * len(frames))
    embedding_distances = pdist([frame.face.embedding for frame in frames], "cosine").clip(0)
    sketch_distances = pdist([frame.sketch.ravel() for frame in frames])
    distances = squareform(np.sqrt(embedding_distances * sketch_distances))
    oddness = np.sort(distances, axis=1)[:, 1 : peers + 1].mean(axis=1) + 1e-6
    return np.asarray(oddness / np.median(oddness))
