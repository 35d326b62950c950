"""The head motion metric, which measures how far the head moves per second.

A pose describes the head's position, rotation and size. It is first converted to a vector of six lengths, whose unit is
half the head's height:

    (x, y, 0.37 * yaw, 0.23 * pitch, 0.6 * roll, 0.6 * log(size))

The weights make each entry approximate the distance that a point on the face moves. The sequence of vectors is smoothed
with the kernel `(1, 2, 1) / 4`, which removes jitter that changes sign on every frame. The metric is the length of the
smoothed path per second. Callers subsample clips to about 8 frames per second.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

LENGTHS = np.array([1.0, 1.0, 0.37, 0.23, 0.6, 0.6])


def head_motion(poses: NDArray[Any], rate: float) -> float:
    """Return the head's mean speed, measured in half head heights per second.

    Args:
        poses: The head pose (x, y, yaw, pitch, roll, log size) in each of F frames, with shape (F, 6). F must be at
            least 5. Smoothing drops the first and last pose, because each has only one neighbour.
        rate: The number of frames per second.
    """
    path = np.asarray(poses, dtype=np.float64) * LENGTHS
    smooth = (path[:-2] + 2 * path[1:-1] + path[2:]) / 4
    steps = np.linalg.norm(np.diff(smooth, axis=0), axis=1)
    return float(steps.mean() * rate)
