"""Measures the colours of the skin and the hair, at places relative to a face's five landmarks.

"Hair" is whatever covers the top of the head, so it may also be a scalp or a scarf. No training loss may use this
module, because it checks their result.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

SKIN, HAIR = "skin", "hair"
Lab = list[float]  # CIELAB: L* from 0 to 100, a* and b*.
Floats = NDArray[np.floating[Any]]
Pixels = NDArray[np.uint8]


def _region(half_width: float, top: float, bottom: float, bend: float = 0.0) -> Floats:
    """Return places (65, 2) as (right, down) from between the eyes, in eye distances and eye-to-mouth distances."""
    columns, rows = np.linspace(-half_width, half_width, 13), np.linspace(top, bottom, 5)
    return np.array([(x, y + bend * x**2) for x in columns for y in rows])


_CHEEKS, _FOREHEAD = _region(0.7, 0.3, 0.8), _region(0.45, -0.95, -0.55)
_NOSE = _region(0.12, -0.5, 0.4)  # Too narrow and shiny to measure, but some of it is always bare.
_CROWN = _region(0.6, -1.55, -1.3, bend=0.3)  # Above the usual hairline, but within the outline of a bald head.
_COVERED = 12.0  # Cheeks are covered if their colours vary, or differ from the nose, by this CIELAB distance.
_MIN_PLACES = 16  # A part with fewer visible places is not measured.


@dataclass(frozen=True)
class PhotoColours:
    """The colours of a person's photos, by part.

    Attributes:
        colours: One colour for each photo that shows the part.
        places: The places (N, 2) that most photos' masks count as the person. Clips have no masks, and use these.
    """

    colours: dict[str, list[Lab]]
    places: dict[str, Floats]


def of_photos(
    photos: Sequence[Pixels], landmarks: Sequence[Floats], masks: Sequence[Pixels | None] = ()
) -> PhotoColours:
    """Measure a person's RGB photos (H, W, 3).

    Args:
        landmarks: The person's landmarks (5, 2) in each photo, in pixels, or NaN if it shows no face.
        masks: Each photo's mask (H, W), which is 0 on the background, or None. It may be empty.
    """
    colours, places = {}, {}
    for part, grid in ((SKIN, _bare_skin(photos, landmarks)), (HAIR, _CROWN)):
        samples = [
            _sample(photo, points, grid, mask)
            for photo, points, mask in zip(photos, landmarks, masks or [None] * len(photos), strict=True)
        ]
        if visible := [np.isfinite(sample[:, 0]) for sample in samples if _medians([sample])]:
            on_person = np.mean(visible, axis=0) > 0.5
            colours[part], places[part] = _medians([sample[on_person] for sample in samples]), grid[on_person]
    return PhotoColours(colours, places)


def of_clip(frames_FHWC: Pixels, landmarks_F52: Floats, photos: PhotoColours) -> dict[str, Lab]:
    """Return the median colour of each part that a clip shows. Frames whose landmarks are NaN do not count."""
    colours = {}
    for part, places in photos.places.items():
        if by_frame := _medians([_sample(frame, points, places) for frame, points in zip(frames_FHWC, landmarks_F52)]):
            colours[part] = np.median(by_frame, axis=0).tolist()
    return colours


def _bare_skin(photos: Sequence[Pixels], landmarks: Sequence[Floats]) -> Floats:
    """Return the cheeks, or the forehead if a beard or glasses cover the cheeks and the forehead is bare."""

    def distances(sample: Floats, to: Lab) -> Floats:
        return np.asarray(np.linalg.norm(sample - np.array(to), axis=1))

    votes = []
    for photo, points in zip(photos, landmarks):
        cheeks, forehead, nose = (_sample(photo, points, region) for region in (_CHEEKS, _FOREHEAD, _NOSE))
        if len(medians := _medians([cheeks, forehead, nose])) == 3:
            to_cheeks, to_forehead = (np.nanquantile(distances(nose, median), 0.25) for median in medians[:2])
            is_covered = max(np.nanmedian(distances(cheeks, medians[0])), to_cheeks) > _COVERED
            votes.append(bool(is_covered and to_forehead < to_cheeks))
    return _FOREHEAD if 2 * sum(votes) > len(votes) else _CHEEKS


def _sample(image: Pixels, landmarks_52: Floats, places: Floats, mask: Pixels | None = None) -> Floats:
    """Return the colours (N, 3) at a head's places, with NaN outside the image or the mask."""
    eyes = landmarks_52[:2].mean(axis=0)
    down = landmarks_52[3:].mean(axis=0) - eyes
    right = landmarks_52[1] - landmarks_52[0]
    points = np.rint(eyes + places @ np.stack([right, down]))
    inside = ((points >= 0) & (points < image.shape[1::-1])).all(axis=1)
    colours = np.full((len(places), 3), np.nan)
    if inside.any():
        x, y = points[inside].astype(int).T
        lab = cv2.cvtColor(image[None, y, x].astype(np.float32) / 255, cv2.COLOR_RGB2Lab)[0]
        colours[inside] = lab if mask is None else np.where(mask[y, x, None] > 0, lab, np.nan)
    return colours


def _medians(samples: Sequence[Floats]) -> list[Lab]:
    """Return the median colour of each sample that has enough visible places."""
    visible = (sample[np.isfinite(sample[:, 0])] for sample in samples)
    return [np.median(colours, axis=0).tolist() for colours in visible if len(colours) >= _MIN_PLACES]
