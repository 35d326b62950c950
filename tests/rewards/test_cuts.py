"""`find_cuts` detects a video's hard cuts: changes that stand out from the frame pairs around them.

Each value in `changes` is the mean absolute difference between two consecutive frames, in grey levels.
"""

from __future__ import annotations

import numpy as np
import pytest

from magicid.rewards.cuts import find_cuts


@pytest.mark.parametrize(
    ("changes", "cuts"),
    [
        pytest.param([1, 2, 1, 40, 2, 1, 1], [3], id="a cut"),
        pytest.param([40, 2, 1, 1, 2, 1, 40], [0, 6], id="cuts at both ends"),
        pytest.param([1, 1, 40, 40, 1, 1, 1], [2, 3], id="a shot of one frame"),
        pytest.param([25, 30, 20, 70, 28, 22, 30], [3], id="a cut during fast acting"),
        pytest.param([33, 21, 10, 3, 15, 26, 32], [], id="jumping"),
        pytest.param([29, 16, 7, 9, 8, 10, 8], [], id="a landing at the start"),
        pytest.param([20, 0, 20, 0, 20, 0, 20], [], id="acting with repeated frames"),
        pytest.param([0, 0, 0, 3, 0, 0, 0], [], id="a blink"),
        pytest.param([50], [], id="nothing to compare with"),
    ],
)
def test_only_sudden_large_changes_are_cuts(changes, cuts) -> None:
    assert np.flatnonzero(find_cuts(changes)).tolist() == cuts
