"""Flicker metrics. Optical flow mistakes flicker for motion, so they are reported together with the motion metrics."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

from magicid.evaluation.metrics.sample import Columns, Sample


class FlickerMetrics:
    """Computes the `temporal_flickering` metric, which is higher when consecutive frames differ less."""

    columns = ("temporal_flickering",)

    def measure(self, samples: Sequence[Sample]) -> list[Columns]:
        return [
            {"temporal_flickering": temporal_flickering(sample.frames)}
            if len(sample.frames) > 1
            else {"error": "temporal_flickering: the clip has one frame"}
            for sample in samples
        ]


def temporal_flickering(frames: NDArray[np.uint8]) -> float:
    """Return VBench's temporal flickering score, 1 - mean(|frame[t + 1] - frame[t]|) / 255.

    A frozen clip scores 1, and real motion also lowers the score. Source: Huang et al., VBench, CVPR 2024.

    Args:
        frames: uint8 RGB (F, H, W, 3), F > 1.
    """
    differences = [cv2.absdiff(a, b).mean() for a, b in itertools.pairwise(frames)]
    return 1 - float(np.mean(differences)) / 255


def warp_error(frames: NDArray[np.uint8], flow: NDArray[np.floating[Any]]) -> float:
    """Return the mean absolute difference (0..255) between each frame and the next frame warped back along the flow.

    This removes the change that motion explains, as in Lai et al., Learning Blind Video Temporal Consistency, ECCV
    2018. Pixels whose flow points outside the frame are excluded.

    Args:
        frames: uint8 RGB frames (F, H, W, 3).
        flow: Optical flow (F-1, H, W, 2), as x and y in pixels.
    """
    height, width = frames.shape[1:3]
    columns, rows = np.meshgrid(np.arange(width, dtype=np.float32), np.arange(height, dtype=np.float32))
    errors = []
    for first, second, motion in zip(frames[:-1], frames[1:], flow.astype(np.float32)):
        x = columns + motion[..., 0]
        y = rows + motion[..., 1]
        inside = (x >= 0) & (x <= width - 1) & (y >= 0) & (y <= height - 1)
        warped = cv2.remap(second.astype(np.float32), x, y, cv2.INTER_LINEAR)
        difference = np.abs(warped - first).mean(-1)
        errors.append(float(difference[inside].mean()) if inside.any() else float(difference.mean()))
    return float(np.mean(errors))
