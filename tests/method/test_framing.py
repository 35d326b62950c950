"""Tests that an adapter's motion, as a share of the base model's, does not depend on how large the person appears.

The motion reward is a mean of optical flow over all pixels. A person of s times the size moves s times as far and
covers up to s squared times the area. `framing_gain` estimates that factor from (base clip, adapter's clip) pairs.
"""

from dataclasses import replace

import cv2
import numpy as np
import pytest

from magicid.method.framing import framing_gain
from magicid.method.retention import measure
from magicid.rewards.dynamics import MotionReward
from magicid.rewards.scoring import with_motion
from magicid.schema import BASE_CLIP, ScoredClip
from tests.real_faces import photo
from tests.rewards.footage import DisFlow

FACE = np.array([[-0.4, -0.3], [0.4, -0.3], [0, 0.1], [-0.3, 0.5], [0.3, 0.5]])


def clip(radius, area=None):
    """Return a clip's row with a face of this size, or without a face, and with this moving area."""
    landmarks = [None, (radius * FACE).ravel().tolist()] if radius else None
    return ScoredClip("", BASE_CLIP, None, "", "", "nods", 0, landmarks=landmarks, moving_area=area)


def nods(radius, speed):
    """Return four scored clips of a head that moves by `speed` radii per frame in front of a wall."""
    tiles = [[cv2.resize(photo(n), (62, 72), interpolation=cv2.INTER_AREA) for n in row] for row in ("cdcd", "dcdc")]
    wall = np.vstack([np.hstack(row) for row in tiles])
    head = cv2.resize(photo("a1"), (int(2.6 * radius), int(3.2 * radius)), interpolation=cv2.INTER_AREA)
    y, x = np.mgrid[:144, :248].astype(np.float32)
    frames = []
    for time in range(-3, 4):
        dx = x - 124
        dy = y - 84 - time * speed * radius
        mask = np.clip(radius - np.hypot(dx, dy / 1.25), 0, 1)[..., None]
        moved = cv2.remap(head, dx + 1.3 * radius, dy + 1.6 * radius, cv2.INTER_CUBIC)
        frames.append((wall * (1 - mask) + mask * moved).round().astype(np.uint8))
    scored = with_motion(clip(radius), np.stack(frames), MotionReward(DisFlow(), window=3, definition="acting"))
    return [replace(scored, seed=seed) for seed in range(4)]


@pytest.mark.parametrize(("size", "speed"), [(1.3, 0.5), (0.75, 1.0)])
def test_the_share_follows_the_speed_at_another_size(size, speed):
    assert measure(nods(28, 0.05), nods(28 * size, 0.05 * speed)).motion == pytest.approx(speed, rel=0.15)


@pytest.mark.parametrize(
    ("size", "area", "gain"),
    [
        pytest.param(2, 0.4, 8, id="the whole person stays in view"),
        pytest.param(2, 0.1, 2, id="the frame crops the person"),
        pytest.param(2, 0.9, 8, id="more of the body moves"),
        pytest.param(1, 0.02, 1, id="less of the body moves"),
        pytest.param(2, None, 4, id="an older row"),
        pytest.param(1.08, 0.12, 1, id="a longer face"),
        pytest.param(None, 0.4, 1, id="no face"),
    ],
)
def test_the_moving_area_decides_the_power_of_the_size(size, area, gain):
    assert framing_gain([(clip(1, 0.1), clip(size, area))]) == pytest.approx(gain)
