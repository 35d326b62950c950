"""Crops photos for training in their own aspect ratio, so that hair and chin are not cut off to fit a wide clip.

The video models accept any height and width that are multiples of 16 px (32 px for some models). A photo loses only the
few pixels needed to reach the nearest such shape. Only a panorama loses more, and is cropped around the head.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from PIL import Image

_MAX_ASPECT = 2  # The maximum aspect ratio. The models have rarely seen narrower clips.
# The minimum area relative to the recipe's clips. At 480p, a photo then loses at most 1% to cropping.
_MIN_AREA = 0.9
_MIN_VIEWING_SIZE = (
    512  # Photos keep this many pixels on their longer side, even for smaller clips, for CLIP and for human raters.
)

# A detector's box ends at the brow, the chin and the cheeks. The head extends beyond it by these fractions of the box's
# size: hair above, the neck below, and ears and hair on each side.
_ABOVE = 0.6
_BELOW = 0.3
_BESIDE = 0.3


@dataclass(frozen=True)
class FramedPhoto:
    """A photo that was cropped and resized for training.

    Attributes:
        pixels: the cropped photo as uint8 RGB (H, W, 3). A large photo is downscaled.
        left_out: the fraction of the photo's area that was cropped away, 0..1.
        head_is_whole: whether the crop contains all of the head that the photo shows.
        scale: the clip's height divided by the crop's height in the original photo.
        box: the crop's x1, y1, x2, y2 in the original photo, in pixels.
    """

    pixels: NDArray[np.uint8]
    left_out: float
    head_is_whole: bool
    scale: float
    box: tuple[int, int, int, int] = (0, 0, 0, 0)

    def from_photo(self, points_N2: NDArray[np.float32]) -> NDArray[np.float32]:
        """Convert points (x, y) in the original photo to their positions in `pixels`."""
        x1, y1, x2, y2 = self.box
        height, width = self.pixels.shape[:2]
        return np.asarray((points_N2 - (x1, y1)) * (width / (x2 - x1), height / (y2 - y1)), np.float32)


def clip_size(photo_height: int, photo_width: int, height: int, width: int, step: int = 16) -> tuple[int, int]:
    """Return the height and width, in pixels, of a photo's clips, given the recipe's `height` and `width`.

    Both results are multiples of `step`, the video model's `pixel_step`. The size matches the photo's aspect ratio as
    closely as possible. Its area is close to `height` * `width` but never larger, so that a training step needs no
    extra memory or time.

    A photo within one pixel of the recipe's aspect ratio gets exactly the recipe's size. This lets runs from earlier
    versions, which cropped all photos to that ratio, resume with the same clips.
    """
    if abs(photo_height - photo_width * height / width) < 1 or abs(photo_width - photo_height * width / height) < 1:
        return height, width
    area = (height // step) * (width // step)
    shapes = [(height // step, width // step)] + [
        (rows, columns)
        for rows in range(1, math.isqrt(_MAX_ASPECT * area) + 1)
        for columns in range(math.ceil(_MIN_AREA * area / rows), area // rows + 1)
        if max(rows, columns) <= _MAX_ASPECT * min(rows, columns)
    ]

    def misfit(shape: tuple[int, int]) -> tuple[float, int]:
        photo_ratio = photo_height * shape[1]
        shape_ratio = photo_width * shape[0]
        return max(photo_ratio, shape_ratio) / min(photo_ratio, shape_ratio), -shape[0] * shape[1]

    rows, columns = min(shapes, key=misfit)
    return rows * step, columns * step


def frame(
    pixels_HWC: NDArray[np.uint8], face_box: NDArray[np.float32], height: int, width: int, step: int = 16
) -> FramedPhoto:
    """Crop a photo around the head, and downscale it if it is too large, to prepare it for training.

    Training repeats the photo as a clip. `clip_size` chooses that clip's size, and the crop gets its aspect ratio.

    Args:
        face_box: the face's x1, y1, x2, y2, in pixels.
        height, width: the size at which the recipe generates videos, in pixels.
        step: the clip's height and width must be multiples of this number of pixels.
    """
    photo_height, photo_width = pixels_HWC.shape[:2]
    clip_height, clip_width = clip_size(photo_height, photo_width, height, width, step)
    rows, columns, head_is_whole = _crop_slices(pixels_HWC, face_box, clip_height, clip_width)
    kept = pixels_HWC[rows, columns]
    box = (columns.start, rows.start, columns.stop, rows.stop)
    left_out = 1 - kept.shape[0] * kept.shape[1] / (photo_height * photo_width)
    scale = clip_height / kept.shape[0]
    return FramedPhoto(_downscaled(kept, clip_height, clip_width), left_out, head_is_whole, scale, box)


def crop_around_head(
    pixels_HWC: NDArray[np.uint8], face_box: NDArray[np.float32], height: int, width: int
) -> tuple[NDArray[np.uint8], bool]:
    """Return the largest crop with the aspect ratio of `height` and `width`, and whether it has the whole head."""
    rows, columns, head_is_whole = _crop_slices(pixels_HWC, face_box, height, width)
    return pixels_HWC[rows, columns], head_is_whole


def _crop_slices(
    pixels_HWC: NDArray[np.uint8], face_box: NDArray[np.float32], height: int, width: int
) -> tuple[slice, slice, bool]:
    photo_height, photo_width = pixels_HWC.shape[:2]
    x1, y1, x2, y2 = (float(side) for side in face_box)
    face_height = y2 - y1
    face_width = x2 - x1
    rows, fits_rows = _crop_axis(
        photo_height, photo_width * height / width, y1 - _ABOVE * face_height, y2 + _BELOW * face_height
    )
    columns, fits_columns = _crop_axis(
        photo_width, photo_height * width / height, x1 - _BESIDE * face_width, x2 + _BESIDE * face_width
    )
    return rows, columns, fits_rows and fits_columns


def _crop_axis(length: int, wanted: float, head_from: float, head_to: float) -> tuple[slice, bool]:
    """Crop one axis of a photo from `length` to `wanted` pixels, centred on the head.

    The head spans `head_from` to `head_to`. Return the slice to keep, and whether it contains the whole head.
    """
    kept = min(length, round(wanted))
    head_from = max(0.0, head_from)
    head_to = min(float(length), head_to)
    first = int(np.clip(round((head_from + head_to - kept) / 2), 0, length - kept))
    return slice(first, first + kept), head_to - head_from <= kept + 0.01 * length  # Tolerate an overshoot of 1%.


def _downscaled(pixels: NDArray[np.uint8], height: int, width: int) -> NDArray[np.uint8]:
    """Downscale an image to `height` x `width`, but not below `_MIN_VIEWING_SIZE` pixels on its longer side."""
    factor = max(1.0, _MIN_VIEWING_SIZE / max(height, width))
    height = round(height * factor)
    width = round(width * factor)
    if pixels.shape[0] <= height:
        return pixels
    return np.asarray(Image.fromarray(pixels).resize((width, height), Image.Resampling.LANCZOS))
