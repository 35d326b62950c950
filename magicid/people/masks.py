"""Compute and store the masks with which SFT learns a person, and not the background of their photos.

A mask is an 8-bit grey image with the size of the stored photo. Its value divided by 255 is the photo's weight as the
training target. Without a segmenter, the job and the laboratory both store a photo's mask with `store_head_mask`.
"""

from __future__ import annotations

import io

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from magicid import storage
from magicid.runs.directory import mask_uri

HEAD_SCALE = 1.2  # enlarges the face world's ellipse, so that it includes the hair
_HEAD_RADII = (2.0, 2.5)  # horizontal and vertical, in eye-to-mouth distances


def head_ellipse(landmarks_52: NDArray[np.float32], height: int, width: int) -> NDArray[np.uint8]:
    """Return a mask (H, W) that is 255 in an ellipse around the head, and 0 elsewhere.

    Args:
        landmarks_52: The x and y, in pixels, of the eyes, the nose and the mouth corners.
    """
    eyes, mouth = _eyes_and_mouth(landmarks_52)
    radii = np.linalg.norm(mouth - eyes) * np.array(_HEAD_RADII) * HEAD_SCALE
    return np.where(_ellipse(eyes, radii, height, width), 255, 0).astype(np.uint8)


def store_head_mask(run: str, photo_uri: str, landmarks_52: NDArray[np.float32], height: int, width: int) -> str:
    """Store `head_ellipse` as the mask of a stored photo, and return the mask's URI. Raises StorageError."""
    return store_mask(run, photo_uri, head_ellipse(landmarks_52, height, width))


def store_mask(run: str, photo_uri: str, mask_HW: NDArray[np.uint8]) -> str:
    """Write the mask of a stored photo into the run directory `run`, and return the mask's URI. Raises StorageError."""
    png = io.BytesIO()
    Image.fromarray(mask_HW).save(png, "PNG")
    uri = mask_uri(photo_uri)
    storage.write_bytes(storage.join(run, uri), png.getvalue())
    return uri


def read_mask(location: str) -> NDArray[np.uint8]:
    """Read a stored mask (H, W). Raises StorageError if it is missing."""
    return np.array(Image.open(io.BytesIO(storage.read_bytes(location))))


def _eyes_and_mouth(landmarks_52: NDArray[np.float32]) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    return landmarks_52[:2].mean(axis=0), landmarks_52[3:].mean(axis=0)


def _ellipse(centre: NDArray[np.floating], radii: NDArray[np.floating], height: int, width: int) -> NDArray[np.bool_]:
    """Return whether each pixel (H, W) is inside an ellipse, whose centre and radii are given as (x, y)."""
    y, x = np.ogrid[:height, :width]
    return np.asarray(((x - centre[0]) / radii[0]) ** 2 + ((y - centre[1]) / radii[1]) ** 2 < 1)
