"""Measure a face in a video frame from its five landmarks and its pixels, without any further model."""

from __future__ import annotations

import cv2
import numpy as np
from numpy.typing import NDArray
from PIL import Image
from scipy.stats import median_abs_deviation

from magicid.rewards.identity import Face

MIN_TURN = 0.1
"""The smallest turn that counts, in the units of `head_pose`. With YuNet, frontal grimaces reached 0.08."""
_FACE_PX = 112  # Sharpness is measured at one size, so that near and distant faces can be compared.
_GRAIN_PX = 0.7  # The blur that removes the finest noise before edges are measured.
_EYE_FACE_HEIGHT_PX = 133  # A face is scaled to this height before its eyes are measured.
_EYE_SIZE = (18, 10)  # The width and height of the patch around an eye, at that scale.
_BORDER_PX = 4  # around a patch, so that filters see the real neighbours of its outer pixels
_BLACK_OFFSET = 10  # of 255 levels. Without it, the logarithm would amplify the noise in shadows.
_SKETCH_PX = 16


def head_pose(face: Face) -> NDArray[np.float32]:
    """Return how far the head is turned and nodded, as the nose's offset (2,) from the eyes' midpoint.

    The turn is in eye distances: 0 is frontal, and 0.1 is an estimated 10 degrees to the picture's right. The nod is a
    fraction of the way to the mouth, whose resting value differs between people. Tilting the camera changes neither.
    """
    across, down = _axes(face)
    eyes = face.landmarks[:2].mean(axis=0)
    nose = face.landmarks[2] - eyes
    eye_distance = max(float((face.landmarks[1] - face.landmarks[0]) @ across), 1.0)
    mouth_distance = max(float((face.landmarks[3:].mean(axis=0) - eyes) @ down), 1.0)
    return np.array([nose @ across / eye_distance, nose @ down / mouth_distance], np.float32)


def eye_openness(pixels_HWC: NDArray[np.uint8], face: Face) -> NDArray[np.float32]:
    """Return a value for each eye (2,) that falls when it closes. Only values from one video can be compared.

    An iris has upright edges, whereas a closed lid has only level ones. The value is the strength of the upright edges,
    weighted by their ratio to the level ones.
    """
    step = float(face.box[3] - face.box[1]) / _EYE_FACE_HEIGHT_PX
    width, height = (side + 2 * _BORDER_PX for side in _EYE_SIZE)
    inside = np.s_[_BORDER_PX:-_BORDER_PX, _BORDER_PX:-_BORDER_PX]
    values = []
    for eye in face.landmarks[:2]:
        patch = cv2.GaussianBlur(_log_patch(pixels_HWC, face, eye, step, width, height), (0, 0), _GRAIN_PX)
        upright = np.square(cv2.Sobel(patch, cv2.CV_32F, 1, 0)[inside]).mean()
        level = np.square(cv2.Sobel(patch, cv2.CV_32F, 0, 1)[inside]).mean()
        values.append(upright / np.sqrt(upright + level + 1e-6))
    return np.array(values, np.float32)


def sketch(pixels_HWC: NDArray[np.uint8], face: Face) -> NDArray[np.float32]:
    """Return a tiny upright copy (16, 16) of the inner face, without its overall brightness. A hand changes it."""
    step = 0.65 * float(face.box[3] - face.box[1]) / _SKETCH_PX
    patch = _log_patch(pixels_HWC, face, face.landmarks.mean(axis=0), step, _SKETCH_PX, _SKETCH_PX)
    return np.asarray(patch - np.median(patch), np.float32)


def highlight_level(pixels_HWC: NDArray[np.uint8], face: Face) -> float:
    """Return the level (0..255) of the face's brightest spot. Light shows in the eyes whatever the skin's tone."""
    x1, y1, x2, y2 = face.box.clip(0).astype(int)
    return float(pixels_HWC[y1:y2, x1:x2].max())


def sharpness_and_noise(pixels_HWC: NDArray[np.uint8], face: Face) -> tuple[float, float]:
    """Measure a face's `sharpness` and `noise`, as `VideoPhoto` defines them."""
    x1, y1, x2, y2 = face.box.clip(0).astype(int)
    crop = Image.fromarray(pixels_HWC[y1:y2, x1:x2]).convert("L").resize((_FACE_PX, _FACE_PX))
    grey = np.asarray(crop, np.float32)
    detail = cv2.Laplacian(cv2.GaussianBlur(grey, (0, 0), _GRAIN_PX), cv2.CV_32F)
    variance = max(float(detail.var()), 1e-6)
    # Edges cover little of a face, but noise covers all of it, so the median measures the noise alone.
    noise = min(1.0, float(median_abs_deviation(detail, axis=None, scale="normal")) ** 2 / variance)
    return (1 - noise) * variance / max(float(grey.var()), 1.0), noise


def _axes(face: Face) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    """Return the unit vectors (2,) that point along the eyes' line and down the face."""
    x, y = face.landmarks[1] - face.landmarks[0]
    angle = np.arctan2(y, x)
    return np.array([np.cos(angle), np.sin(angle)]), np.array([-np.sin(angle), np.cos(angle)])


def _log_patch(
    pixels_HWC: NDArray[np.uint8], face: Face, centre: NDArray[np.float32], step: float, width: int, height: int
) -> NDArray[np.float32]:
    """Return the log brightness (height, width) of an upright patch, each of whose pixels averages `step` squared."""
    across, down = _axes(face)
    factor = max(1, round(step))
    size = np.array([width, height]) * factor
    axes = np.column_stack([across, down]) * step / factor
    matrix = np.column_stack([axes, centre - axes @ (size - 1) / 2])
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    large = cv2.warpAffine(pixels_HWC, matrix, size.tolist(), flags=flags, borderMode=cv2.BORDER_REPLICATE)
    grey = np.asarray(cv2.cvtColor(large, cv2.COLOR_RGB2GRAY), np.float32)
    return np.log(grey.reshape(height, factor, width, factor).mean(axis=(1, 3)) + _BLACK_OFFSET)
