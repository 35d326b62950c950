"""Removes camera motion and flicker from a pair of consecutive frames, so that the remaining change is the scene's."""

from __future__ import annotations

from dataclasses import dataclass

import cv2
import numpy as np
from numpy.typing import NDArray

from magicid.rewards.camera import aligned, camera_motion, with_shorter_side

_THUMBNAIL_SIDE = 128  # Frames are compared with at most this shorter side, in pixels.
_NOISE = 5.0  # In grey levels. Smaller differences are noise or compression.
_REACH = 0.08  # Plain surfaces move without changing, so flow counts within this share of the side around a change.
_GAINS = (0.6, 1.7)  # A change of contrast beyond this range is not flicker.
_LEAST_FLICKER = 2.0  # In grey levels.


@dataclass(frozen=True)
class SteadyPair:
    """Two consecutive frames with the same camera position and exposure.

    Attributes:
        first, second: uint8 RGB (H, W, 3).
        difference: their absolute difference in grey levels, as a thumbnail (h, w) of the colour that differs most.
    """

    first: NDArray[np.uint8]
    second: NDArray[np.uint8]
    difference: NDArray[np.float32]

    def changed(self) -> NDArray[np.bool_]:
        """Return a mask (h, w) of the thumbnail's pixels near a visible change. Optical flow elsewhere is an error."""
        size = 2 * round(_REACH * min(self.difference.shape)) + 1
        return np.asarray(cv2.dilate(self.difference, np.ones((size, size), np.uint8)) > _NOISE)


def steady_pair(first: NDArray[np.uint8], second: NDArray[np.uint8], *, both_sides: bool = False) -> SteadyPair:
    """Match the exposure of two uint8 RGB frames (H, W, 3), and align the second with the first.

    Frames from a fixed camera without flicker stay as they are. `camera_motion` explains `both_sides`.
    """
    camera = camera_motion(first, second, both_sides=both_sides)

    def steadied(before: NDArray[np.uint8], after: NDArray[np.uint8]) -> NDArray[np.uint8]:
        return after if camera is None else aligned(before, after, camera)

    before = _thumbnail(first)
    after = _thumbnail(steadied(first, second))
    # The darker frame is brightened, because the brighter frame's clipped highlights cannot be restored.
    if after.mean() > before.mean():
        first = _exposed(first, before, after)
    else:
        second = _exposed(second, after, before)
    second = steadied(first, second)
    return SteadyPair(first, second, np.abs(_thumbnail(second) - _thumbnail(first)).max(axis=2))


def _thumbnail(frame: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Shrink and blur a frame, which hides noise and the softness that warping adds."""
    small = with_shorter_side(frame, min(_THUMBNAIL_SIDE, *frame.shape[:2]))
    return np.asarray(cv2.GaussianBlur(small.astype(np.float32), (0, 0), 1.0), np.float32)


def _exposed(frame: NDArray[np.uint8], own: NDArray[np.float32], wanted: NDArray[np.float32]) -> NDArray[np.uint8]:
    """Apply to a frame the gain and offset that turn most pixels of its thumbnail `own` into those of `wanted`."""
    unclipped = wanted[::2, ::2] < 255 - _NOISE
    if not unclipped.any():
        return frame
    levels, targets = (thumbnail[::2, ::2][unclipped] for thumbnail in (own, wanted))
    line = np.array([1.0, np.median(targets - levels)])
    for _ in range(5):  # Least trimmed squares: the pixels that moved drop out.
        errors = np.abs(np.polyval(line, levels) - targets)
        kept = errors <= np.quantile(errors, 0.7)
        if levels[kept].std() < _NOISE:  # A plain area does not determine the gain.
            break
        line = np.polyfit(levels[kept], targets[kept], 1)
    if not _GAINS[0] < line[0] < _GAINS[1] or np.abs(np.polyval(line, levels) - levels).mean() < _LEAST_FLICKER:
        return frame
    table = np.polyval(line, np.arange(256)).round().clip(0, 255).astype(np.uint8)
    return np.asarray(cv2.LUT(frame, table), np.uint8)
