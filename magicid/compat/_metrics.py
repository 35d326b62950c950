"""The helper functions of the metrics in version 0.1.0."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from magicid.evaluation.metrics import motion
from magicid.evaluation.metrics.sample import Sample


def dynamic_magnitude(frames: NDArray[np.uint8], fps: float, flow: motion.Flow | None = None) -> float:
    """Return the column `dynamic_magnitude` of `MotionMetrics` for one clip."""
    thinned = motion.checked_frames(motion.subsample_frames(frames, fps), least=2)
    magnitudes = motion.top_magnitudes((flow or motion.dis_flow)(thinned))
    return float(magnitudes.mean()) * motion.REFERENCE_SIDE / min(frames.shape[1:3])


def by_shape(samples: Sequence[Sample]) -> list[list[int]]:
    """Group the indices of the clips that have the same shape, and can therefore form one batch."""
    groups: dict[tuple[int, ...], list[int]] = {}
    for index, sample in enumerate(samples):
        groups.setdefault(sample.frames.shape, []).append(index)
    return list(groups.values())
