"""The head motion metric: the path length per second of the smoothed head pose.

A pose describes the head's position, rotation and size. It is converted to six lengths in half head heights: x, y, 0.37
* yaw, 0.23 * pitch, 0.6 * roll and 0.6 * log(size). The weights make each length approximate the distance that a point
on the face moves. Callers subsample clips to about 8 frames per second. The path is smoothed with the kernel (1, 2, 1)
/ 4, which removes jitter that changes sign on every frame.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

LENGTHS = np.array([1.0, 1.0, 0.37, 0.23, 0.6, 0.6])


def head_motion(poses: NDArray[Any], rate: float) -> float:
    """Return the head's speed in half head heights per second, given poses (F, 6) at `rate` frames per second.

    F must be at least 5. Smoothing drops the first and last pose, because each has only one neighbour.
    """
    path = np.asarray(poses, dtype=np.float64) * LENGTHS
    smooth = (path[:-2] + 2 * path[1:-1] + path[2:]) / 4
    steps = np.linalg.norm(np.diff(smooth, axis=0), axis=1)
    return float(steps.mean() * rate)
