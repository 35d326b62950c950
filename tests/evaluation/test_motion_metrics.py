"""Tests for the motion and flicker metrics, on clips with known motion."""

from __future__ import annotations

import numpy as np
import pytest

from magicid.errors import RewardError
from magicid.evaluation.metrics import Sample
from magicid.evaluation.metrics.flicker import temporal_flickering, warp_error
from magicid.evaluation.metrics.motion import (
    MotionMetrics,
    dis_flow,
    is_dynamic,
    raft_flow,
    top_mean,
)
from tests.evaluation.moving_texture import moving_texture
from tests.rewards.folders import motion_folder


def test_dis_recovers_known_motion_in_pixels_of_the_input() -> None:
    flow = dis_flow(moving_texture(3, 2.0))
    assert flow.shape == (2, 128, 128, 2)
    inner = flow[:, 16:-16, 16:-16]
    assert np.median(inner[..., 0]) == pytest.approx(2, abs=0.1)
    assert np.median(np.abs(inner[..., 1])) < 0.1
    small = dis_flow(moving_texture(3, 2.0)[:, ::2, ::2])  # half the size, half the motion
    assert small.shape == (2, 64, 64, 2)
    assert np.median(small[:, 8:-8, 8:-8, 0]) == pytest.approx(1, abs=0.1)


def test_top_mean_averages_the_largest_five_percent() -> None:
    assert top_mean(np.arange(100.0).reshape(10, 10)) == np.mean([95, 96, 97, 98, 99])
    assert top_mean(np.array([3.0, 1.0])) == 3


def test_dynamic_magnitude_is_scaled_to_256_px() -> None:
    clip = moving_texture(5, 2.0)
    flow = dis_flow(clip)
    tops = [np.sort(np.linalg.norm(pair, axis=-1).ravel())[-819:].mean() for pair in flow]  # 5 % of 128 * 128
    moving, still = MotionMetrics().measure([Sample(clip, 8), Sample(clip[:1].repeat(4, 0), 8)])
    assert moving["dynamic_magnitude"] == pytest.approx(np.mean(tops) * 2, rel=1e-5)
    assert still["dynamic_magnitude"] == pytest.approx(0, abs=1e-3)


def test_frames_are_thinned_to_about_eight_per_second() -> None:
    clip = moving_texture(7, 1.0)
    at_24, third, at_8, short = MotionMetrics().measure(
        [Sample(clip, 24), Sample(clip[::3], 8), Sample(clip, 8), Sample(clip[:3], 24)]
    )
    assert at_24 == third
    assert at_24["dynamic_magnitude"] > 2 * at_8["dynamic_magnitude"]
    assert "1 frames" in short["error"]


def test_a_clip_is_dynamic_by_vbench_rule() -> None:
    # 61 frames of 24 fps at 720 px are thinned to 21: 5 of 20 pairs above 16.875 px
    tops = np.zeros(20)
    tops[:5] = 16.9
    assert is_dynamic(tops, 21, 720)
    tops[0] = 16.87
    assert not is_dynamic(tops, 21, 720)
    assert is_dynamic(np.array([6.1, 0, 0]), 4, 256)
    assert not is_dynamic(np.zeros(1), 2, 256)  # VBench would require no moving pair here.


def test_known_flow_gives_known_motion_columns() -> None:
    def flow(frames):  # 8 px to the right everywhere, in frames of 128 px
        return np.tile(np.float32([8, 0]), (len(frames) - 1, 128, 128, 1))

    frames = moving_texture(7, 0)
    still, fast = (MotionMetrics(f).measure([Sample(frames, 8)])[0] for f in (None, flow))
    assert still["dynamic_degree"] == 0
    assert still["warp_error"] == pytest.approx(0, abs=0.05)
    assert fast["dynamic_degree"] == 1  # 8 px above 6 * 128 / 256
    assert fast["dynamic_magnitude"] == pytest.approx(16)
    assert fast["warp_error"] > 5  # the flow explains nothing here


def test_raft_loads_from_a_folder(tmp_path) -> None:
    flow = raft_flow(motion_folder(tmp_path / "raft"), updates=1)
    assert flow(moving_texture(3, 1.0)).shape == (2, 128, 128, 2)
    with pytest.raises(RewardError, match="cannot load the motion model"):
        raft_flow(tmp_path)


def test_flicker_metrics_match_known_values() -> None:
    frames = np.zeros((3, 8, 8, 3), np.uint8)
    frames[1] = 51
    assert temporal_flickering(frames) == pytest.approx(1 - 51 / 255)
    assert temporal_flickering(frames[:1].repeat(2, 0)) == 1
    assert warp_error(frames, np.zeros((2, 8, 8, 2))) == pytest.approx(51)


def test_change_that_the_flow_explains_adds_no_warp_error() -> None:
    ramp = np.arange(16, dtype=np.uint8)[None, :, None] * np.ones((16, 1, 3), np.uint8) * 10
    frames = np.stack([ramp, np.roll(ramp, 1, axis=1)])
    right = np.tile(np.float32([1, 0]), (1, 16, 16, 1))
    assert warp_error(frames, right) == pytest.approx(0, abs=1e-4)
    assert warp_error(frames, 0 * right) == pytest.approx((15 * 10 + 150) / 16)
