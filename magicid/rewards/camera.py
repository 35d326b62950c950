"""Estimates the camera's motion between two frames from their background.

Corners are tracked with Lucas-Kanade, and RANSAC proposes a few transforms. The transform that best aligns the frame's
left, right and upper margins is the camera's, because even a close-up shows background there. The estimate does not
use RAFT's flow, which is unreliable on plain areas.

A plain background aligns under any transform. A person who slides rigidly in front of it therefore looks like a pan,
and is treated as one. Parallax is not modelled.
"""

from __future__ import annotations

import cv2
import numpy as np
from numpy.typing import NDArray

_SIDES = (96, 288)  # Frames are resized so that their shorter side is in this range, in pixels.
_MARGIN = 0.2  # The share of the width in each side margin. The upper margin has half this share of the height.
_CENTRE_WEIGHT = 0.05  # The weight of the other pixels, which decide if the margins are plain.
_CORNERS = 150  # The most corners that are tracked in the margins, and again in the rest of the frame.
_LEAST_CORNERS = 8
_INLIER_PX = 0.3
_MISMATCH = 0.25  # In local standard deviations. Larger errors count the same, so that a person cannot outweigh more.
_NOISE = 4.0  # In grey levels. Weaker texture is not amplified.
_IMPROVEMENT = 0.75  # A more complex transform must reduce the error to this share.
_WORSENING = 1.1  # A transform that multiplies the error on one side of the frame by more is not the camera's.


def camera_motion(
    first: NDArray[np.uint8], second: NDArray[np.uint8], *, both_sides: bool = False
) -> NDArray[np.float64] | None:
    """Return the homography (3, 3) from the first frame's pixels to the second's, or None if the camera is fixed.

    Both frames are uint8 RGB (H, W, 3). The result is also None if no transform aligns them, as at a cut.

    Args:
        both_sides: reject a transform that misaligns the left or the right margin. It follows a person who stands in
            the other margin.
    """
    side = int(np.clip(min(first.shape[:2]), *_SIDES))
    before, after = (_texture(with_shorter_side(frame, side)) for frame in (first, second))
    margins = _margins(*before.shape)
    weights = np.where(margins, 1.0, _CENTRE_WEIGHT).astype(np.float32)
    best = None
    least_error = _error(before, after, np.eye(3), weights)
    for transforms in _proposals(before, after, margins):
        errors = [_error(before, after, transform, weights) for transform in transforms]
        if errors and min(errors) < _IMPROVEMENT * least_error:
            transform = transforms[errors.index(min(errors))]
            if not (both_sides and _misaligns_a_side(before, after, transform, margins)):
                best = transform
                least_error = min(errors)
    if best is None:
        return None
    y, x = np.divide(before.shape, first.shape[:2])
    to_resized = np.array([[x, 0, (x - 1) / 2], [0, y, (y - 1) / 2], [0, 0, 1]])  # Resizing aligns pixel centres.
    return np.asarray(np.linalg.inv(to_resized) @ best @ to_resized, np.float64)


def aligned(first: NDArray[np.uint8], second: NDArray[np.uint8], camera: NDArray[np.float64]) -> NDArray[np.uint8]:
    """Return the second image as the first image's camera would see it. Parts out of view are taken from the first."""
    result = first.copy()
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    # OpenCV's type stubs reject this documented call.
    cv2.warpPerspective(second, camera, first.shape[1::-1], result, flags, cv2.BORDER_TRANSPARENT)  # type: ignore[call-overload]
    return result


def with_shorter_side(frame: NDArray[np.uint8], side: int) -> NDArray[np.uint8]:
    """Resize a frame (H, W, 3) so that its shorter side has `side` pixels."""
    scale = side / min(frame.shape[:2])
    size = (round(frame.shape[1] * scale), round(frame.shape[0] * scale))
    return np.asarray(
        cv2.resize(frame, size, interpolation=cv2.INTER_AREA if scale < 1 else cv2.INTER_LINEAR), np.uint8
    )


def _texture(frame: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Normalise a frame's local brightness and contrast, so that flicker vanishes and a faint background counts."""
    grey = cv2.GaussianBlur(cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY).astype(np.float32), (0, 0), 1.0)
    detail = grey - cv2.blur(grey, (9, 9))
    return np.asarray(detail / np.sqrt(cv2.blur(detail**2, (9, 9)) + _NOISE**2), np.float32)


def _margins(height: int, width: int) -> NDArray[np.bool_]:
    """Return a mask (H, W) of the left, right and upper margins, without the lower corners, where shoulders are."""
    rows = np.linspace(0, 1, height)[:, None]
    columns = np.linspace(0, 1, width)
    return np.asarray((rows < _MARGIN / 2) | ((np.minimum(columns, 1 - columns) < _MARGIN) & (rows < 1 - _MARGIN)))


def _proposals(
    before: NDArray[np.float32], after: NDArray[np.float32], margins: NDArray[np.bool_]
) -> tuple[list[NDArray[np.float64]], list[NDArray[np.float64]]]:
    """Return similarity transforms and homographies, fitted to the corners in the margins and to all corners."""
    images = [np.clip(128 + 50 * texture, 0, 255).astype(np.uint8) for texture in (before, after)]
    outer, inner = (_tracks(images[0], images[1], mask) for mask in (margins, ~margins))
    similarities = []
    homographies = []
    for tracks in (outer, np.concatenate([outer, inner])):
        if len(tracks) < _LEAST_CORNERS:
            continue
        start, end = np.ascontiguousarray(tracks.swapaxes(0, 1))
        similarity, _ = cv2.estimateAffinePartial2D(start, end, ransacReprojThreshold=_INLIER_PX)
        if similarity is not None:
            similarities.append(np.vstack([similarity, [0, 0, 1]]))
        homography, _ = cv2.findHomography(start, end, cv2.RANSAC, _INLIER_PX, maxIters=200)
        if homography is not None:
            homographies.append(np.asarray(homography, np.float64))
    return similarities, homographies


def _tracks(before: NDArray[np.uint8], after: NDArray[np.uint8], mask: NDArray[np.bool_]) -> NDArray[np.float32]:
    """Track the corners inside the mask, and return their x and y in both images as (corners, 2 images, 2)."""
    start = cv2.goodFeaturesToTrack(before, _CORNERS, 0.02, min(before.shape) / 32, mask=mask.astype(np.uint8))
    if start is None:
        return np.empty((0, 2, 2), np.float32)
    # OpenCV accepts None for the new positions, but its type stubs do not.
    end, found, _ = cv2.calcOpticalFlowPyrLK(before, after, start, None, winSize=(13, 13))  # type: ignore[call-overload]
    return np.asarray(np.concatenate([start, end], axis=1)[found[:, 0] == 1], np.float32)


def _misaligns_a_side(
    before: NDArray[np.float32], after: NDArray[np.float32], camera: NDArray[np.float64], margins: NDArray[np.bool_]
) -> bool:
    """Return whether a transform aligns the left or the right half of the margins worse than a fixed camera does."""
    added = _mismatch(before, after, camera) ** 2 - _WORSENING * _mismatch(before, after, np.eye(3)) ** 2
    return any(np.nansum(half) > 0 for half in np.array_split(added * margins, 2, axis=1))


def _mismatch(
    before: NDArray[np.float32], after: NDArray[np.float32], camera: NDArray[np.float64]
) -> NDArray[np.float32]:
    """Return each pixel's absolute difference (H, W) after the alignment, or NaN where it leaves the view."""
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    warped = cv2.warpPerspective(after, camera, before.shape[::-1], flags=flags, borderValue=(np.nan,))
    return np.asarray(np.minimum(np.abs(warped - before), _MISMATCH), np.float32)


def _error(
    before: NDArray[np.float32], after: NDArray[np.float32], camera: NDArray[np.float64], weights: NDArray[np.float32]
) -> float:
    """Return the weighted mean mismatch of the pixels that stay in view, or infinity if fewer than half of them do."""
    mismatch = _mismatch(before, after, camera)
    in_view = np.isfinite(mismatch)
    if in_view.mean() < 0.5:
        return np.inf
    return float(np.average(mismatch[in_view] ** 2, weights=weights[in_view]))
