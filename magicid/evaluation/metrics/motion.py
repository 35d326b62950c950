"""Motion metrics: a reimplementation of VBench's dynamic degree, and the optical flow magnitude that it is based on.

The definition (Huang et al., VBench, CVPR 2024) subsamples a clip to about 8 frames per second and computes optical
flow between consecutive frames with RAFT ("things" weights, 20 updates). A frame pair is moving if the mean of its top
5% of flow magnitudes exceeds 6 px, scaled to a shorter side of 256 px. A clip is dynamic if the number of moving pairs
is at least a quarter of the number of frames.

The evaluation must use a different flow estimator from the motion reward. In the synthetic face world, the reward uses
RAFT, so the evaluation uses OpenCV's DIS, a classical algorithm without a network.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

from magicid._faults import Fault, fault_of
from magicid.evaluation.metrics.flicker import warp_error
from magicid.evaluation.metrics.sample import Columns, Sample, map_samples
from magicid.rewards.frames import checked_frames

MOTION_FPS = 8
TOP_SHARE = 0.05
REFERENCE_SIDE = 256  # Flow magnitudes are scaled to frames with this shorter side, in pixels.
THRESHOLD = 6.0  # In pixels at the reference size.
PAIRS_OF_FRAMES = 4 / 16
RAFT_UPDATES = 20
_FLOW_SIDE = 128  # In pixels. On smaller frames, the coarse pyramid levels of DIS detect no motion.

Flow = Callable[[NDArray[np.uint8]], NDArray[np.float32]]
"""A function from uint8 RGB frames (F, H, W, 3) to float32 flow (F-1, H, W, 2), as x and y in pixels."""


class MotionMetrics:
    """Measures motion with optical flow, as the columns `dynamic_degree`, `dynamic_magnitude` and `warp_error`.

    Args:
        flow: The flow estimator: `dis_flow` (the default) or a function returned by `raft_flow`.
        threads: Number of clips to process concurrently.
    """

    columns = ("dynamic_degree", "dynamic_magnitude", "warp_error")

    def __init__(self, flow: Flow | None = None, threads: int = 1) -> None:
        self.flow = flow or dis_flow
        self.threads = threads

    def measure(self, samples: Sequence[Sample]) -> list[Columns]:
        return map_samples(self._measure_clip, samples, self.threads)

    def _measure_clip(self, sample: Sample) -> Columns:
        try:
            frames = checked_frames(subsample_frames(sample.frames, sample.fps), least=2)
            flow = self.flow(frames)
            tops = top_magnitudes(flow)
            side = min(frames.shape[1:3])
            return {
                "dynamic_degree": float(is_dynamic(tops, len(frames), side)),
                "dynamic_magnitude": float(tops.mean()) * REFERENCE_SIDE / side,
                "warp_error": warp_error(frames, flow),
            }
        except Exception as error:
            if fault_of(error) is not Fault.ITEM:
                raise  # the clip is not at fault
            return {"error": f"dynamic_magnitude: {error}"}


def subsample_frames(frames: NDArray[np.uint8], fps: float) -> NDArray[np.uint8]:
    """Subsample a clip to about 8 frames per second by keeping every round(fps / 8)-th frame."""
    return frames[:: max(1, round(fps / MOTION_FPS))]


def top_magnitudes(flow: NDArray[np.floating[Any]]) -> NDArray[np.float64]:
    """Return the mean of the largest 5% of flow magnitudes for each pair of consecutive frames, in pixels.

    For a clip of F frames, `flow` has the shape (F-1, H, W, 2) and the result has the shape (F-1,).
    """
    return np.array([top_mean(np.linalg.norm(pair, axis=-1)) for pair in flow], dtype=np.float64)


def top_mean(magnitudes: NDArray[np.floating[Any]]) -> float:
    """Return the mean of the largest 5% of the values, using at least one value."""
    count = max(1, int(magnitudes.size * TOP_SHARE))
    return float(np.partition(magnitudes.ravel().astype(np.float64), -count)[-count:].mean())


def is_dynamic(tops: NDArray[np.floating[Any]], frames: int, side: int) -> bool:
    """Return whether a clip has enough motion to count as dynamic in VBench.

    A frame pair is moving if its flow magnitude exceeds 6 * side / 256 pixels. The clip is dynamic if at least
    round(frames / 4) pairs are moving.

    For example, a 61-frame clip at 24 fps is subsampled to 21 frames. At 720 px, 5 of its 20 pairs must exceed
    16.875 px. Unlike VBench, this function requires one moving pair even in a clip of fewer than three frames.

    Args:
        tops: The mean of the largest 5% of flow magnitudes in each frame pair, shape (F-1,), in pixels.
        frames: The number of frames F after subsampling.
        side: The frames' shorter side, in pixels.
    """
    required_pairs = max(1, round(PAIRS_OF_FRAMES * frames))
    return int((tops > THRESHOLD * side / REFERENCE_SIDE).sum()) >= required_pairs


def raft_flow(folder: str | Path, device: str = "cpu", updates: int = RAFT_UPDATES) -> Flow:
    """Load RAFT from a folder with `config.json` and `model.safetensors`, and return it as a flow function.

    Raises:
        RewardError: The folder cannot be loaded.
    """
    from magicid.rewards.dynamics import MotionReward

    model = MotionReward.from_pretrained(folder, device=device)
    model.updates = updates
    return lambda frames: np.ascontiguousarray(model.flow(frames).transpose(0, 2, 3, 1))


def dis_flow(frames: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Return the optical flow between consecutive frames, computed with OpenCV's DIS algorithm (medium preset).

    For F frames, the result is a float32 array (F-1, H, W, 2) of x and y displacements in pixels.

    Frames with a shorter side below 128 px are upscaled first, and the flow is scaled back to the original size.
    """
    height, width = frames.shape[1:3]
    scale = max(1.0, _FLOW_SIDE / min(height, width))
    size = (round(width * scale), round(height * scale))
    grey = [cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in frames]
    if scale > 1:
        grey = [cv2.resize(image, size, interpolation=cv2.INTER_LINEAR) for image in grey]
    dis = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
    flows = []
    for first, second in itertools.pairwise(grey):
        flow = dis.calc(first, second, None)  # type: ignore[call-overload]
        if scale > 1:
            flow = cv2.resize(flow, (width, height), interpolation=cv2.INTER_AREA)
            flow = flow / np.array([size[0] / width, size[1] / height], dtype=np.float32)
        flows.append(flow)
    return np.stack(flows).astype(np.float32)
