"""Makes the small square pictures by which an app shows a photo or a person."""

from __future__ import annotations

import io

import numpy as np
from numpy.typing import NDArray
from PIL import Image

SIDE_PX = 160
MEDIA_TYPE = "image/jpeg"
_HEAD_TO_FACE = 1.8  # The crop's side relative to the detector's box, which leaves out the hair and the ears.


def encode_thumbnail(pixels_HWC: NDArray[np.uint8], face_box: NDArray[np.float32] | None = None) -> bytes:
    """Return a square JPEG of `SIDE_PX` pixels. It is made from pixels alone, so it has none of a file's metadata.

    Args:
        face_box: The face's x1, y1, x2, y2 in pixels. If it is None, the crop is the photo's top centre.
    """
    height, width = pixels_HWC.shape[:2]
    x1, y1, x2, y2 = (0, 0, width, min(height, width)) if face_box is None else face_box.tolist()
    side = min(height, width, round(_HEAD_TO_FACE * max(x2 - x1, y2 - y1)))
    left = int(np.clip((x1 + x2 - side) / 2, 0, width - side))
    top = int(np.clip((y1 + y2 - side) / 2, 0, height - side))
    head = Image.fromarray(pixels_HWC[top : top + side, left : left + side])
    file = io.BytesIO()
    head.resize((SIDE_PX, SIDE_PX), Image.Resampling.LANCZOS, reducing_gap=3).save(file, "JPEG", quality=85)
    return file.getvalue()
