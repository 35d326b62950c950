"""Turn the image of a user's mask into weights. Annotation tools save labels, whose values are not weights."""

from __future__ import annotations

import cv2
import numpy as np
from numpy.typing import NDArray

_MAX_LABEL = 63  # Up to this, a grey value on the face is a class number instead of a weight.
_MIN_FLAT_FRACTION = 0.8  # of a label's pixels equal their neighbour, even if resizing has blurred its edge
_MIN_BLACK_FRACTION = 0.01  # Fewer black pixels are not the background.
_WHITE = 0xFFFFFF
_MIN_CHROMA = 16  # between the channels of a colour that is not grey


def label_weights(values_HWC: NDArray[np.integer], face_box: NDArray[np.float32]) -> NDArray[np.uint8] | None:
    """Return a mask (H, W) that is 255 on the person and 0 elsewhere, or None if the values already are weights.

    An image holds labels if it has colours, one value on black, or flat regions with a very low value on the face.
    The person consists of the face's label and of all labels that are connected to it, such as the hair's.

    Args:
        values_HWC: Grey values of 8 or 16 bits (H, W, 1), or RGB (H, W, 3).
        face_box: The face's x1, y1, x2, y2, in pixels.
    """
    left, top, right, bottom = np.maximum(face_box, 0).astype(int)
    inset_x = (right - left) // 4
    inset_y = (bottom - top) // 4
    face = np.s_[top + inset_y : bottom - inset_y, left + inset_x : right - inset_x]
    has_colours = np.ptp(values_HWC[::4, ::4], axis=2).max() > _MIN_CHROMA
    labels = values_HWC @ np.array([1 << 16, 1 << 8, 1], np.int32) if has_colours else values_HWC.max(axis=2)
    person = _most_common(labels[face])
    if not has_colours and not (person and _has_grey_labels(labels, person)):
        return None
    if person == _WHITE and labels.min() == 0:  # White on black is a weight, whatever else was painted.
        return None
    labelled = labels != _background(labels, person)
    _, regions = cv2.connectedComponents(labelled.astype(np.uint8))
    is_person = labelled & np.isin(regions, np.unique(regions[labels == person]))
    return np.asarray(is_person * np.uint8(255), np.uint8)


def _background(labels_HW: NDArray[np.integer], person: int) -> int:
    """Return the background's label: black, or else the most common other label at the top and the sides."""
    border = np.concatenate([labels_HW[0], labels_HW[:, 0], labels_HW[:, -1]])
    return 0 if (labels_HW == 0).mean() >= _MIN_BLACK_FRACTION else _most_common(border[border != person])


def _has_grey_labels(grey_HW: NDArray[np.integer], person: int) -> bool:
    if person > _MAX_LABEL:
        return bool(grey_HW.min() == 0 and np.isin(grey_HW, (0, person)).all())
    is_flat = grey_HW == np.roll(grey_HW, 1, axis=1)
    return bool(is_flat[grey_HW > 0].mean() >= _MIN_FLAT_FRACTION)


def _most_common(labels: NDArray[np.integer]) -> int:
    distinct, counts = np.unique(labels, return_counts=True)
    return int(distinct[counts.argmax()]) if labels.size else 0
