"""Recognise black-and-white and toned photos, whose grey or sepia SFT would learn as the person's colours."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from PIL import Image

_SAMPLE_PX = 64  # Averaging down to this size removes the colour noise of a scan.
_MARGIN = 0.5  # around the face, as a fraction of its size; a coloured frame or logo further out does not count
_TONE_DEGREE = 6
# JPEG blurs a strong tone more, so the tolerance grows with the mean chroma. On 13 colour portraits, the residual was
# at least 0.21 of (chroma + offset), and on their sepia JPEG copies at most 0.11. Chroma is in levels of 255.
_RELATIVE_TOLERANCE = 0.14
_CHROMA_OFFSET = 5
_MAX_TOLERANCE = 4.5


def is_monochrome(photo_HWC: NDArray[np.uint8], face_box: NDArray[np.float32]) -> bool:
    """Return whether brightness alone determines an RGB photo's colours around the face at (x1, y1, x2, y2)."""
    margin = _MARGIN * (face_box[2:] - face_box[:2])
    left, top = np.maximum(face_box[:2] - margin, 0).astype(int)
    right, bottom = np.ceil(face_box[2:] + margin).astype(int)
    head = Image.fromarray(photo_HWC[top:bottom, left:right]).resize((_SAMPLE_PX, _SAMPLE_PX), Image.Resampling.BOX)
    pixels = np.asarray(head.convert("YCbCr"), np.float64).reshape(-1, 3)
    brightness = np.vander(pixels[:, 0] / 255, _TONE_DEGREE + 1)
    chroma = pixels[:, 1:] - 128
    tone = brightness @ np.linalg.lstsq(brightness, chroma, rcond=None)[0]
    tolerance = _RELATIVE_TOLERANCE * (np.linalg.norm(chroma, axis=1).mean() + _CHROMA_OFFSET)
    return bool(np.linalg.norm(chroma - tone, axis=1).mean() < min(tolerance, _MAX_TOLERANCE))
