"""Builds a clip whose true motion is known."""

from __future__ import annotations

import numpy as np


def moving_texture(frames: int, step: float, size: int = 128) -> np.ndarray:
    """Return a clip of a smooth texture that moves right by `step` pixels per frame."""
    y, x = np.mgrid[0:size, 0:size].astype(np.float64)
    clip = []
    for t in range(frames):
        u = x - step * t
        wave = np.sin(u * 0.35 + 0.5 * np.sin(y * 0.21)) + np.cos(y * 0.3 + u * 0.13) + np.sin((u + 2 * y) * 0.17)
        clip.append(127.5 + 40 * wave)
    return np.repeat(np.clip(np.stack(clip), 0, 255).astype(np.uint8)[..., None], 3, -1)
