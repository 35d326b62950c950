"""Estimates how much motion reward an adapter gains or loses only by showing the person larger or smaller.

The reward is a mean over all pixels. A person of s times the size moves s times as many pixels per frame, and covers up
to s squared times the area. A body that already fills the frame covers no more, so the area is measured.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import numpy as np

from magicid.schema import ScoredClip

# Faces differ in their proportions, so the correction fades in over this range of size ratios.
_SIZE_RANGE = (1.1, 1.2)
_FIRST_FACES = 3  # A later change of size, as when the person leans in, is motion.


def framing_gain(pairs: Sequence[tuple[ScoredClip, ScoredClip]]) -> float:
    """Return the factor by which framing multiplies the motion reward, given pairs of (base clip, adapter's clip).

    It lies between the first and the third power of the ratio of the face sizes. At equal sizes, a smaller moving area
    therefore still counts as lost motion. Without a `moving_area`, it is the second power. Without faces, it is 1.
    """
    size = _mean_log_ratio((_face_size(base), _face_size(own)) for base, own in pairs) or 0.0
    size *= float(np.interp(math.exp(abs(size)), _SIZE_RANGE, (0, 1)))
    area = _mean_log_ratio((base.moving_area, own.moving_area) for base, own in pairs)
    least, most = sorted((0.0, 2 * size))
    return math.exp(size + (size if area is None else min(max(area, least), most)))


def _face_size(clip: ScoredClip) -> float | None:
    """Return the largest face's initial distance from eyes to mouth in pixels, which a turn of the head preserves."""
    faces = np.array([points for points in clip.landmarks or () if points][:_FIRST_FACES]).reshape(-1, 5, 2)
    distances = np.linalg.norm(faces[:, :2].mean(1) - faces[:, 3:].mean(1), axis=1)
    return float(np.median(distances)) if len(faces) else None


def _mean_log_ratio(pairs: Iterable[tuple[float | None, float | None]]) -> float | None:
    ratios = [math.log(own / base) for base, own in pairs if base and own and math.isfinite(own / base)]
    return float(np.mean(ratios)) if ratios else None
