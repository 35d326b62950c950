"""Validation and subsampling of a clip's frames, shared by all rewards."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid.errors import RewardError


def checked_frames(frames: NDArray[Any], least: int = 1) -> NDArray[np.uint8]:
    """Return the frames as a contiguous array.

    Raises RewardError unless they are uint8 RGB (F, H, W, 3) and there are at least `least` of them.
    """
    if frames.ndim != 4 or frames.shape[-1] != 3 or frames.dtype != np.uint8 or 0 in frames.shape:
        raise RewardError(
            f"frames are {frames.dtype} of shape {frames.shape}", "pass uint8 RGB frames of shape (F, H, W, 3)"
        )
    if len(frames) < least:
        raise RewardError(f"the clip has {len(frames)} frames", f"pass at least {least} frames")
    return np.ascontiguousarray(frames)


def evenly_spaced(total: int, count: int) -> NDArray[np.int64]:
    """Return the indices of up to `count` evenly spaced frames out of `total`, including the first and the last.

    If `count` is 1, the result is the middle frame.
    """
    if count == 1:
        return np.array([total // 2])
    return np.round(np.linspace(0, total - 1, min(count, total))).astype(np.int64)
