"""Tests that the paper's motion reward favours a shaking photo, and that averaging flow over a window reduces this.

The motion reward (R_dy) measures optical flow. The renderer's clips show cartoon people who really perform an action. A
`Row` holds one kind of clip, its rewards by window size and clip, and the index of each clip's person.
"""

from __future__ import annotations

import numpy as np
import pytest

from magicid import recipe
from magicid.laboratory.jitter import WINDOWS, Row, add_jitter, markdown, measure


@pytest.mark.studies
def test_a_window_of_three_reduces_the_reward_for_shaking() -> None:
    rows = {row.name: row.rewards.mean(1) for row in measure(recipe.load("face-world"), count=1, prompts=6)}
    acting = rows["the renderer's clips"]
    shaking = rows["photos that shake"]
    window_1 = WINDOWS.index(1)
    window_3 = WINDOWS.index(3)
    assert shaking[window_1] > 1.2 * acting[window_1], "the paper's motion reward favours jitter"
    assert shaking[window_3] / acting[window_3] < 0.75 * shaking[window_1] / acting[window_1]
    wandering = rows["photos that wander"]
    assert wandering[window_3] > 0.9 * wandering[window_1], "steady motion is not averaged away"
    assert (rows["photos held still"] < 0.1 * acting).all()


def test_shaken_frames_are_shifted_independently() -> None:
    frames = np.zeros((5, 9, 9, 3), np.uint8)
    frames[:, 4, 4] = 255
    shifted = add_jitter(frames, np.random.default_rng(0))
    centres = [np.argwhere(frame[..., 0] == frame[..., 0].max())[0].tolist() for frame in shifted]
    assert len({tuple(centre) for centre in centres}) > 1
    assert np.array_equal(add_jitter(frames, np.random.default_rng(0), deviation=0.0), frames)


def test_the_table_reports_rewards_relative_to_the_first_row() -> None:
    rows = [
        Row(name, np.tile([[float(k)], [1.0], [1.0], [2.0]], 2), [0, 1]) for name, k in (("true", 2), ("shaken", 3))
    ]
    lines = markdown(rows, [0.1, 0.2, 0.3, 0.4]).splitlines()
    assert lines[0] == "| R_dy relative to rendered clips | clips | window 1 | window 2 | window 3 | window 4 |"
    assert lines[3].split(" | ")[:3] == ["| shaken", "2", "1.50 [1.50, 1.50]"]
    assert lines[4].endswith("| 0.10 | 0.20 | 0.30 | 0.40 |")
