"""Draws the visible "AI" label on a clip's frames."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from magicid.clips.label import label_layout


def with_label(frames_FHWC: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return a copy of uint8 RGB frames (F, H, W, 3) with white letters on black in the bottom right corner."""
    (rows, columns), label = label_layout(*frames_FHWC.shape[1:3])
    labelled = frames_FHWC.copy()
    labelled[:, rows, columns] = label[..., None]
    return labelled
