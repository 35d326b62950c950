"""Keeps the part of a clip's optical flow that continues from frame to frame (`rewards.definition = "acting"`).

A body has inertia, so its flow correlates with that of the next frame pair, by nearly 1 in smooth motion. Shuffled
frames, jitter and wobble draw each position anew, which gives -0.5, and a single step gives 0. Speech at a low frame
rate can also give a negative value, but unlike a glitch, it reliably swings back two pairs later. Therefore:

    continuity = correlation(next pair) + 1.3 * min(correlation(pair after next), 0) ** 2

The constants are estimates. docs/reference/scoring.md describes the clips on which they were chosen.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

_SWING_WEIGHT = 1.3
# Flow counts not at all below the first continuity, and fully above the second.
_REGION_RANGE = (0.0, 0.4)
_FRAME_RANGE = (0.05, 0.35)  # In a glitch, some regions are continuous by chance, but the whole frame is not.
_REGION = 0.1  # The side of a region, as a fraction of the frame's shorter side.
_LEAST_TRAVEL = 0.005  # If no region gets further than this fraction of the shorter side, the flow is noise.
_LEAST_PAIRS = 3  # Fewer frame pairs do not show whether a motion continues.


def continuous_flow(flow: NDArray[np.float32], shorter_side: int) -> NDArray[np.float32]:
    """Return the flow (pairs, 2, h, w), weighted from 0 to 1 by its continuity over the clip.

    Args:
        shorter_side: the frames' shorter side in pixels, which are also the unit of the flow.
    """
    if len(flow) < _LEAST_PAIRS:
        return flow
    weights = np.interp(_continuity(flow, _region_means), _REGION_RANGE, (0, 1))
    weights *= np.interp(_continuity(flow, np.mean), _FRAME_RANGE, (0, 1))
    flow = flow * weights.astype(np.float32)
    travel = _region_means(np.linalg.norm(np.ptp(flow.cumsum(0), axis=0), axis=0))
    return flow if travel.max() >= _LEAST_TRAVEL * shorter_side else np.zeros_like(flow)


def _continuity(flow: NDArray[np.float32], pool: Callable[[NDArray[np.float32]], Any]) -> NDArray[np.float32]:
    """Return the continuity of the areas over which `pool` averages an image (h, w)."""

    def correlation(lag: int) -> NDArray[np.float32]:
        earlier = flow[:-lag]
        later = flow[lag:]
        squares = pool((earlier**2 + later**2).sum((0, 1)))
        return np.asarray(2 * pool((earlier * later).sum((0, 1))) / np.maximum(squares, 1e-9), np.float32)

    return np.asarray(correlation(1) + _SWING_WEIGHT * np.minimum(correlation(2), 0) ** 2, np.float32)


def _region_means(values: NDArray[np.float32]) -> NDArray[np.float32]:
    side = max(1, round(_REGION * min(values.shape)))
    return np.asarray(cv2.blur(values, (side, side)), np.float32)
