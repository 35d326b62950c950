"""Detects hard cuts: frame pairs that differ strongly, and much more than the pairs around them.

Fast acting changes several pairs in a row, so it is not a cut. Neither is a slow dissolve.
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


def find_cuts(changes: Sequence[float]) -> NDArray[np.bool_]:
    """Return a mask of the frame pairs that are cuts.

    Args:
        changes: each pair's mean absolute difference in grey levels, after camera motion and flicker are removed.
    """
    cuts = np.zeros(len(changes), bool)
    for pair, change in enumerate(changes):
        nearest = np.argsort(np.abs(np.arange(len(changes)) - pair), kind="stable")[1 : _NEIGHBOURS + 1]
        around = sorted(changes[other] for other in nearest)
        if len(around) > 1 and around[-1] > _SECOND_CUT * change:
            around.pop()
        usual = max(around, default=np.inf)
        cuts[pair] = change > max(_LEAST_CHANGE, min(_SPIKE * usual, usual + _STEP))
    return cuts
