"""Recognise black-and-white and toned photos, whose grey or sepia SFT would learn as the person's colours."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from PIL import Image

_BLOCKS = (
    16  # per side. Colours are compared as the means of blocks, which JPEG's blur and a scan's noise hardly change.
)
_BLOCK_PX = 12
_MARGIN = 0.5  # around the face, as a fraction of its size; a coloured frame or logo further out does not count
_TONE_DEGREE = 6
# In levels of 255. Dark skin has little chroma, so the fixed part allows only for rounding. On 41 colour portraits, the
# residual was at least 3.3, and on their strongest sepia JPEG copies at most 1.4.
_FIXED_TOLERANCE = 0.25
_RELATIVE_TOLERANCE = 0.04  # of the face's mean chroma


def is_monochrome(photo_HWC: NDArray[np.uint8], face_box: NDArray[np.float32]) -> bool:
    """Return whether brightness alone determines an RGB photo's colours around the face at (x1, y1, x2, y2).

    One curve from brightness to colour is fitted to the head and its surroundings, but only the face is tested against
    it. A plain wall fits any curve, whereas lips, eyes and skin differ in hue at the same brightness.
    """
    margin = _MARGIN * (face_box[2:] - face_box[:2])
    start = np.maximum(face_box[:2] - margin, 0).astype(int)
    end = np.minimum(np.ceil(face_box[2:] + margin), photo_HWC.shape[1::-1]).astype(int)
    head = Image.fromarray(photo_HWC[start[1] : end[1], start[0] : end[0]])
    side = _BLOCKS * _BLOCK_PX
    pixels = np.asarray(head.resize((side, side), Image.Resampling.BOX).convert("YCbCr"), np.float64) - 128
    brightness = _block_means(np.vander(pixels[..., 0].ravel() / 128, _TONE_DEGREE + 1))
    chroma = _block_means(pixels[..., 1:])
    tone = brightness @ np.linalg.lstsq(brightness, chroma, rcond=None)[0]

    left, top, right, bottom = (_BLOCKS * (face_box - np.tile(start, 2)) / np.tile(end - start, 2)).round().clip(0)
    is_face = np.zeros((_BLOCKS, _BLOCKS), bool)
    is_face[int(top) : int(bottom), int(left) : int(right)] = True
    face = is_face.ravel()
    residual = np.sqrt(np.square(chroma - tone)[face].sum(axis=1).mean())
    return bool(residual < _FIXED_TOLERANCE + _RELATIVE_TOLERANCE * np.linalg.norm(chroma[face], axis=1).mean())


def _block_means(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Average the values of a square picture's pixels, in the order of its rows, to one row per block."""
    return values.reshape(_BLOCKS, _BLOCK_PX, _BLOCKS, _BLOCK_PX, -1).mean(axis=(1, 3)).reshape(_BLOCKS**2, -1)
