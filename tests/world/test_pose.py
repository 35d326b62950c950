"""Tests that the shipped pose regressor measures head motion on unseen people and is not misled by noise.

`clip_pool` renders clips of cartoon faces, together with their true head poses.
"""

from __future__ import annotations

import numpy as np
import pytest

from magicid.models.locations import resolve
from magicid.world.head_motion import LENGTHS, head_motion
from magicid.world.pose import HeadPose, in_heads, targets
from magicid.world.renderer import FPS
from magicid.world.training.clip_pool import clip_pool


@pytest.fixture(scope="module")
def pool():
    return clip_pool(48, seed=971_000)


@pytest.fixture(scope="module")
def model() -> HeadPose:
    return HeadPose.from_pretrained(resolve("world:pose"))


def test_estimated_head_motion_matches_the_ground_truth(pool, model) -> None:
    estimated = model.poses(pool.frames)
    true = in_heads(targets(pool.pose))
    assert np.linalg.norm((estimated - true) * LENGTHS, axis=-1).mean() < 0.1  # half head heights
    motion = np.array([[head_motion(p, FPS) for p in poses] for poses in (estimated, true)])
    assert motion[0].mean() / motion[1].mean() == pytest.approx(1, abs=0.05)
    assert np.corrcoef(motion)[0, 1] > 0.97


def test_noise_is_not_measured_as_motion(pool, model) -> None:
    rng = np.random.default_rng(0)

    def motion(frames: np.ndarray) -> float:
        return float(np.mean([head_motion(pose, FPS) for pose in model.poses(frames)]))

    noisy = np.clip(pool.frames + rng.normal(0, 8, pool.frames.shape), 0, 255).astype(np.uint8)
    still = np.repeat(noisy[:, 6:7], noisy.shape[1], axis=1)
    still = np.clip(still + rng.normal(0, 8, still.shape), 0, 255).astype(np.uint8)
    clean = motion(pool.frames)
    assert motion(noisy) == pytest.approx(clean, rel=0.05)
    assert motion(still) < 0.05 * clean
    # Other frame sizes are resized to the network's input size.
    large = pool.frames[:8].repeat(2, axis=2).repeat(2, axis=3)
    assert motion(large) == pytest.approx(motion(pool.frames[:8]), rel=0.05)
