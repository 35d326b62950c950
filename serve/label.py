"""Draws the visible "AI" label on a clip's frames."""

from __future__ import annotations

import cv2
import numpy as np
from numpy.typing import NDArray

# A bitmap stays legible in the smallest frames, and it needs no font on the replica.
_BITMAP = (
    "...........",
    "..###..###.",
    ".#...#..#..",
    ".#####..#..",
    ".#...#..#..",
    ".#...#.###.",
    "...........",
)
_FRAME_SIDE_IN_DOTS = 96  # The label's height is then about 7% of the frame's shorter side.


def with_label(frames_FHWC: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return a copy of uint8 RGB frames (F, H, W, 3) with white letters on black in the bottom right corner."""
    height, width = frames_FHWC.shape[1:3]
    dot_px = max(1, min(height, width) // _FRAME_SIDE_IN_DOTS)
    dots = np.array([[255 * (dot == "#") for dot in row] for row in _BITMAP], np.uint8)
    label = dots.repeat(dot_px, 0).repeat(dot_px, 1)
    margin = 2 * dot_px
    labelled = frames_FHWC.copy()
    corner = labelled[:, -margin - label.shape[0] : -margin, -margin - label.shape[1] : -margin]
    corner[:] = label[: corner.shape[1], : corner.shape[2], None]
    return labelled


def without_label(frame_HWC: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Fill the label's area of an RGB frame from its surroundings, so that a video model does not animate the label."""
    covered = with_label(np.ones_like(frame_HWC)[None])[0, ..., 0] != 1
    return np.asarray(cv2.inpaint(frame_HWC, covered.astype(np.uint8), 3, cv2.INPAINT_TELEA), np.uint8)
