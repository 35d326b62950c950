"""Compute and store the masks with which SFT learns a person, and not the background of their photos.

A mask is an 8-bit grey image with the size of the stored photo. Its value divided by 255 is the photo's weight as the
training target. Without a segmenter, the job and the laboratory both store a photo's mask with `store_head_mask`.
"""

from __future__ import annotations

import io

import cv2
import numpy as np
from numpy.typing import NDArray
from PIL import Image

from magicid import storage
from magicid.errors import PhotoError
from magicid.runs.directory import MASK_SUFFIX, mask_uri

HEAD_SCALE = 1.2  # enlarges the face world's ellipse, so that it includes the hair
_HEAD_RADII = (2.0, 2.5)  # horizontal and vertical, in eye-to-mouth distances

OWN_MASK_ACTION = f"put your own mask beside the photo, as NAME{MASK_SUFFIX}"
# Within a silhouette, the head is a circle around a point above the eyes. Both lengths are in eye-to-mouth distances.
_HEAD_RADIUS = 3.0
_HEAD_ABOVE_EYES = 0.5
_MARGIN_PX = 8  # around a silhouette, for loose hair
_MIN_FACE_COVERAGE = 0.5
_MIN_AREA_IN_FACES = 1.2  # A smaller silhouette lacks the hair.
_MAX_PHOTO_COVERAGE = 0.97


def head_ellipse(landmarks_52: NDArray[np.float32], height: int, width: int) -> NDArray[np.uint8]:
    """Return a mask (H, W) that is 255 in an ellipse around the head, and 0 elsewhere.

    Args:
        landmarks_52: The x and y, in pixels, of the eyes, the nose and the mouth corners.
    """
    eyes, mouth = _eyes_and_mouth(landmarks_52)
    radii = np.linalg.norm(mouth - eyes) * np.array(_HEAD_RADII) * HEAD_SCALE
    return np.where(_ellipse(eyes, radii, height, width), 255, 0).astype(np.uint8)


def person_mask(
    silhouette_HW: NDArray[np.bool_],
    face_box: NDArray[np.float32],
    landmarks_52: NDArray[np.float32],
    body_weight: float,
) -> NDArray[np.uint8]:
    """Return a mask (H, W) with the weight 1 on the head, `body_weight` on the rest of a silhouette, and 0 elsewhere.

    Raises:
        PhotoError: The silhouette is implausible for the person whose face is at `face_box` (x1, y1, x2, y2).
    """
    height, width = silhouette_HW.shape
    face = _face_oval(face_box, height, width)
    if not covers_face(silhouette_HW, face_box) or silhouette_HW.sum() < _MIN_AREA_IN_FACES * face.sum():
        raise PhotoError("the segmenter did not find the whole head", OWN_MASK_ACTION)
    if silhouette_HW.mean() > _MAX_PHOTO_COVERAGE:
        raise PhotoError("the segmenter found no background", OWN_MASK_ACTION)
    disc = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (2 * _MARGIN_PX + 1, 2 * _MARGIN_PX + 1))
    person = cv2.dilate((silhouette_HW | face).astype(np.uint8), disc)
    eyes, mouth = _eyes_and_mouth(landmarks_52)
    radii = np.full(2, _HEAD_RADIUS * np.linalg.norm(mouth - eyes))
    head = _ellipse(eyes + _HEAD_ABOVE_EYES * (eyes - mouth), radii, height, width)
    return np.asarray(person * np.where(head, 255, round(255 * body_weight)), np.uint8)


def covers_face(region_HW: NDArray[np.bool_], face_box: NDArray[np.float32]) -> bool:
    """Return whether a region includes most of the face at (x1, y1, x2, y2)."""
    face = _face_oval(face_box, *region_HW.shape)
    return bool(region_HW[face].sum() > _MIN_FACE_COVERAGE * face.sum())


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


def _face_oval(box: NDArray[np.float32], height: int, width: int) -> NDArray[np.bool_]:
    return _ellipse((box[:2] + box[2:]) / 2, (box[2:] - box[:2]) / 2, height, width)


def _ellipse(centre: NDArray[np.floating], radii: NDArray[np.floating], height: int, width: int) -> NDArray[np.bool_]:
    """Return whether each pixel (H, W) is inside an ellipse, whose centre and radii are given as (x, y)."""
    y, x = np.ogrid[:height, :width]
    return np.asarray(((x - centre[0]) / radii[0]) ** 2 + ((y - centre[1]) / radii[1]) ** 2 < 1)
