"""Draws the visible "AI" label, and removes it from the frame that a video model starts from."""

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
_TOLERANCE = 64  # How far compression may move the mean brightness of the letters or their background, of 255.


def label_layout(height: int, width: int) -> tuple[tuple[slice, slice], NDArray[np.uint8]]:
    """Return the label's rows and columns in a frame of this size, and its pixels (h, w), which are 0 or 255."""
    dot_px = max(1, min(height, width) // _FRAME_SIDE_IN_DOTS)
    dots = np.array([[255 * (dot == "#") for dot in row] for row in _BITMAP], np.uint8)
    margin = 2 * dot_px
    label = dots.repeat(dot_px, 0).repeat(dot_px, 1)[: height - margin, : width - margin]
    return (slice(-margin - label.shape[0], -margin), slice(-margin - label.shape[1], -margin)), label


def with_label(frames_FHWC: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return a copy of uint8 RGB frames (F, H, W, 3) with white letters on black in the bottom right corner."""
    (rows, columns), label = label_layout(*frames_FHWC.shape[1:3])
    labelled = frames_FHWC.copy()
    labelled[:, rows, columns] = label[..., None]
    return labelled


def without_label(frame_HWC: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return an RGB frame (H, W, 3) in which the label, if it has one, is filled in from its surroundings.

    The pixels decide, because neither a downloaded file nor an older video's row says whether its last clip has one.
    """
    area, label = label_layout(*frame_HWC.shape[:2])
    if any(abs(frame_HWC[area][label == value].mean() - value) > _TOLERANCE for value in (0, 255)):
        return frame_HWC
    covered = np.zeros(frame_HWC.shape[:2], np.uint8)
    covered[area] = 1
    with_fringe = cv2.dilate(covered, np.ones((3, 3), np.uint8))  # Compression smears the label's edge.
    return np.asarray(cv2.inpaint(frame_HWC, with_fringe, 3, cv2.INPAINT_TELEA), np.uint8)
