"""Measures the CPU work that follows a clip's denoising, with the encoder settings for small and for large frames.

    python -m benchmarks.bench_mp4

The clip pans over the test photos, one of which also moves by itself. The motion reward uses OpenCV's DIS flow in
RAFT's place, and the time for camera estimation leaves that flow out.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import cv2
import numpy as np

from magicid.clips import mp4
from magicid.clips._h264 import QUICK_X264, X264
from magicid.rewards.dynamics import MotionReward
from tests.real_faces import photo
from tests.rewards.footage import DisFlow

FRAMES = 61
FPS = 16


def footage(height: int, width: int) -> mp4.Frames:
    """Return a clip (61, height, width, 3) with camera motion and a moving face."""
    rows = (("a1", "b1", "c"), ("d", "a2", "b2"))
    wall = np.vstack([np.hstack([cv2.resize(photo(name), (300, 300)) for name in row]) for row in rows])
    frames = mp4.pan_photo(wall, FRAMES, height, width, seed=0)
    side = height // 2
    left = width // 3
    frames[:, -side:, left : left + side] = mp4.pan_photo(photo("c"), FRAMES, side, side, seed=1)
    return frames


def timed(function: Callable[..., Any], *arguments: Any) -> tuple[Any, float]:
    """Return a call's result and its CPU seconds."""
    began = time.process_time()
    return function(*arguments), time.process_time() - began


class TimedFlow(DisFlow):
    """Adds up its own CPU seconds."""

    seconds = 0.0

    def forward(self, first: Any, second: Any, num_flow_updates: int) -> Any:
        flow, seconds = timed(super().forward, first, second, num_flow_updates)
        self.seconds += seconds
        return flow


def main() -> None:
    """Print one row for each size and setting."""
    cv2.setNumThreads(1)
    print("| Size | Setting | Encoding, s | Decoding, s | Camera, s | PSNR, dB | MB | Motion reward |")
    print("|---|---|---:|---:|---:|---:|---:|---:|")
    for height, width in ((480, 832), (704, 1280)):
        frames = footage(height, width)
        for options in (X264, QUICK_X264):
            with mock.patch.object(mp4, "QUICK_X264", options):
                video, encoding_s = timed(mp4.encode_mp4, frames, FPS)
            (decoded, _), decoding_s = timed(mp4.decode_mp4, video)
            flow = TimedFlow()
            reward, motion_s = timed(MotionReward(flow, window=3, definition="acting").score, decoded)
            print(
                f"| {height}p | `{options['preset']}`, CRF {options['crf']} | {encoding_s:.2f} | {decoding_s:.2f} | "
                f"{motion_s - flow.seconds:.1f} | {cv2.PSNR(frames, decoded):.1f} | {len(video) / 1e6:.1f} | "
                f"{reward:.3f} |"
            )


if __name__ == "__main__":
    main()
