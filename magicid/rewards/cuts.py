"""Detects hard cuts: frame pairs that differ strongly, and much more than the pairs around them.

Fast acting changes several pairs in a row, so it is not a cut. Neither is a slow dissolve. A jump within one
scene changes few grey levels, so it is found in the optical flow instead.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

_LEAST_CHANGE = 12.0  # In grey levels.
_SPIKE = 2.5  # A cut changes this many times as much as its neighbours,
_STEP = 30.0  # or this many grey levels more, which finds a cut during fast acting.
_NEIGHBOURS = 6  # The number of nearest frame pairs that a pair is compared with.
_SECOND_CUT = 0.75  # One neighbour with this share of the change is ignored: it may be the end of a very short shot.
_LEAST_JUMP = 0.002  # The mean flow of a jump, as a fraction of the frame's shorter side. A blink has far less.
_JUMP_SPIKE = 3.5  # A jump has this many times the flow of the two pairs before it and the two after it.


def find_cuts(changes: Sequence[float]) -> NDArray[np.bool_]:
    """Return a mask of the frame pairs that are cuts.

    Args:
        changes: each pair's mean absolute difference in grey levels, after camera motion and flicker are removed.
    """
    cuts = np.zeros(len(changes), bool)
    for pair, change in enumerate(changes):
        nearest = np.argsort(np.abs(np.arange(len(changes)) - pair), kind="stable")[1 : _NEIGHBOURS + 1]
        around = sorted(changes[other] for other in nearest.tolist())
        if len(around) > 1 and around[-1] > _SECOND_CUT * change:
            around.pop()
        usual = max(around, default=np.inf)
        cuts[pair] = change > max(_LEAST_CHANGE, min(_SPIKE * usual, usual + _STEP))
    return cuts


def find_jumps(flow: NDArray[np.float32], shorter_side: int) -> NDArray[np.bool_]:
    """Return a mask of the frame pairs in which the scene jumps to another pose.

    Args:
        flow: the optical flow (pairs, 2, h, w) without camera motion.
        shorter_side: the frames' shorter side in pixels, which are also the unit of the flow.
    """
    if len(flow) == 1:
        return np.zeros(1, bool)
    speeds = np.linalg.norm(flow, axis=1).mean((1, 2))
    around = np.lib.stride_tricks.sliding_window_view(np.pad(speeds, 2), 5)[:, [0, 1, 3, 4]]
    return np.asarray(speeds > np.maximum(_JUMP_SPIKE * around.max(1), _LEAST_JUMP * shorter_side))
