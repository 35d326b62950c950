"""Measures the colours of the skin, the hair and the light around a head.

A face's five landmarks propose places, and each picture's own colours decide which of them show skin or hair.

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

SKIN = "skin"
HAIR = "hair"
Lab = list[float]  # CIELAB: L* from 0 to 100, a* and b*.
Floats = NDArray[np.floating[Any]]
Pixels = NDArray[np.uint8]


def _region(half_width: float, top: float, bottom: float, bend: float = 0.0) -> Floats:
    """Return places (65, 2) as (right, down) from between the eyes, in eye distances and eye-to-mouth distances."""
    columns = np.linspace(-half_width, half_width, 13)
    rows = np.linspace(top, bottom, 5)
    return np.array([(x, y + bend * x**2) for x in columns for y in rows])


_CHEEKS = _region(0.7, 0.3, 0.8)
_FOREHEAD = _region(0.45, -0.95, -0.55)
_FACE = np.concatenate([_CHEEKS, _region(0.45, -0.7, -0.4)])  # With the lower forehead, which hair covers less often.
_NOSE = _region(0.2, 0.15, 0.45)  # Too narrow and shiny to measure, but neither a beard nor a fringe covers it.
_NOSE_TIP = _region(0.3, 0.45, 0.7)  # Below the bridge of glasses, but a moustache may reach it.
_TIP_LEAD = 1.5  # The tip replaces the nose if this many times as much of the face resembles it.
_CROWN = _region(0.6, -1.55, -1.3, bend=0.3)  # Above the usual hairline, but within the outline of a bald head.
_BESIDE = [_region(0.15, -2.0, -1.5) + np.array([side, 0]) for side in (-2, 2)]  # The background on each side.
_SAME_SKIN, _SAME_BACKGROUND = 12.0, 4.0  # The colour distances within which a place is taken for these.
_SHADE_WEIGHTS = np.array([0.5, 1, 1])  # Shade changes the lightness of a surface more than its colour.
_CROWN_DEPTH = 1.5  # When the head turns, the crown moves this many times as far as the nose, the other way.
_MIN_PLACES = 16  # A part with fewer visible places is not measured.
_MAX_TURN = 0.3  # If the nose is this many eye distances off centre, the crown's places may lie beside the head.
_LIGHT_GRID = 32  # The light is read at this many places along each side of the picture.


@dataclass(frozen=True)
class PhotoColours:
    """The colours of a person's photos, by part.

    Attributes:
        colours: One colour for each photo that shows the part.
        places: The places (N, 2) that most photos' masks count as the person. Clips have no masks, and use these.
        light: The light of the median photo, or None if no photo shows more than a head.
        covered_cheeks: Whether a beard or glasses cover much of the cheeks, while the forehead is bare.
    """

    colours: dict[str, list[Lab]]
    places: dict[str, Floats]
    light: Lab | None = None
    covered_cheeks: bool = False


def of_photos(
    photos: Sequence[Pixels], landmarks: Sequence[Floats], masks: Sequence[Pixels | None] = ()
) -> PhotoColours:
    """Measure a person's RGB photos (H, W, 3).

    Args:
        landmarks: The person's landmarks (5, 2) in each photo, in pixels, or NaN if it shows no face.
        masks: Each photo's mask (H, W), which is 0 on the background, or None. It may be empty.
    """
    pictures = list(zip(photos, landmarks, masks or [None] * len(photos), strict=True))
    places = {}
    for part, grid in ((SKIN, _FACE), (HAIR, _CROWN)):
        visible = [np.isfinite(_sample(photo, points, grid, mask)[:, 0]) for photo, points, mask in pictures]
        if shown := [each for each in visible if each.sum() >= _MIN_PLACES]:
            places[part] = grid[np.mean(shown, axis=0) > 0.5]
    covered_cheeks = _has_covered_cheeks(photos, landmarks)
    colours = _by_part([_read(photo, points, places, covered_cheeks, mask) for photo, points, mask in pictures])
    lights = [light for photo, points, _ in pictures if (light := _light(photo[None], points[None]))]
    return PhotoColours(colours, places, np.median(lights, axis=0).tolist() if lights else None, covered_cheeks)


def of_clip(frames_FHWC: Pixels, landmarks_F52: Floats, photos: PhotoColours) -> dict[str, Lab]:
    """Return the median colour of each part that a clip shows. Frames whose landmarks are NaN do not count."""
    by_part = _by_part(
        [
            _read(frame, points, photos.places, photos.covered_cheeks)
            for frame, points in zip(frames_FHWC, landmarks_F52)
        ]
    )
    return {part: np.median(colours, axis=0).tolist() for part, colours in by_part.items()}


def columns(frames_FHWC: Pixels, landmarks_F52: Floats, photos: PhotoColours) -> dict[str, Any]:
    """Return a clip's `colours`, `light`, `photo_colours` and `photo_light`, which are fields of `MetricRow`."""
    return {
        "colours": of_clip(frames_FHWC, landmarks_F52, photos),
        "light": _light(frames_FHWC, landmarks_F52),
        "photo_colours": photos.colours,
        "photo_light": photos.light,
    }


def _light(frames_FHWC: Pixels, landmarks_F52: Floats) -> Lab | None:
    """Estimate the light as the mean colour of everything but the head, or return None if no frame shows both.

    This is the grey-world assumption, so a dark or coloured background also counts as dim or coloured light.
    """
    height, width = frames_FHWC.shape[1:3]
    steps = (np.arange(_LIGHT_GRID) + 0.5) / _LIGHT_GRID
    x, y = np.meshgrid((steps * width).astype(int), (steps * height).astype(int))
    scenes = []
    for frame, points in zip(frames_FHWC, landmarks_F52):
        eyes, _, down = _head_axes(points)
        scenes.append(frame[y, x][np.hypot(x - eyes[0], y - eyes[1]) > 2 * np.linalg.norm(down)])
    if len(pixels := np.concatenate(scenes)) < _MIN_PLACES:
        return None
    return [float(value) for value in _to_lab(pixels.mean(axis=0, keepdims=True))[0]]


def _read(
    image: Pixels, landmarks_52: Floats, places: dict[str, Floats], covered_cheeks: bool, mask: Pixels | None = None
) -> dict[str, Floats]:
    """Return the colours (N, 3) of the places that show each part in one picture."""

    def visible(grid: Floats, within: Pixels | None = mask) -> Floats:
        colours = _sample(image, landmarks_52, grid, within)
        return np.asarray(colours[np.isfinite(colours[:, 0])])

    if SKIN not in places or len(face := visible(places[SKIN])) < _MIN_PLACES or not len(nose := visible(_NOSE)):
        return {}
    # A beard, glasses, a fringe and the background beside a turned head all differ from the nose.
    # The most similar places always count, because the nose may shine.
    to_nose = _distances(face, _bare_nose(nose, visible(_NOSE_TIP), face))
    skin = face[to_nose <= max(_SAME_SKIN, float(np.quantile(to_nose, 1 / 3)))]
    parts = {SKIN: _lit_half(skin)}
    if covered_cheeks:
        # In a blurred clip, a beard or glasses darken even the nose. A lighter forehead then shows the skin better.
        forehead = visible(_FOREHEAD)
        forehead = forehead[_distances(forehead, parts[SKIN]) <= 2 * _SAME_SKIN]
        if len(forehead) >= _MIN_PLACES:
            parts[SKIN] = max(parts[SKIN], _lit_half(forehead), key=lambda colours: float(np.median(colours[:, 0])))
    if HAIR in places and abs(turn := _turn(landmarks_52)) <= _MAX_TURN:
        crown = visible(places[HAIR] - np.array([_CROWN_DEPTH * turn, 0]))
        for side in _BESIDE:
            if len(background := visible(side, None)):
                crown = crown[_distances(crown, background) > _SAME_BACKGROUND]
        if len(crown) >= _MIN_PLACES and not _is_on_hairline(crown, skin):
            parts[HAIR] = _matt_half(crown)
    return parts


def _bare_nose(nose: Floats, tip: Floats, face: Floats) -> Floats:
    """Return the lit colours of the nose, or those of its tip if the bridge of glasses covers the nose."""
    if not len(tip):
        return _lit_half(nose)
    like_nose, like_tip = (np.sum(_distances(face, _lit_half(part)) <= _SAME_SKIN) for part in (nose, tip))
    return _lit_half(tip if like_tip > _TIP_LEAD * like_nose else nose)


def _has_covered_cheeks(photos: Sequence[Pixels], landmarks: Sequence[Floats]) -> bool:
    """Return whether most photos show a bare forehead, and a beard or glasses on the cheeks."""
    votes = []
    for photo, points in zip(photos, landmarks):
        cheeks, forehead, nose = samples = [_sample(photo, points, region) for region in (_CHEEKS, _FOREHEAD, _NOSE)]
        if all(np.isfinite(sample).all() for sample in samples):
            bare = [np.mean(_distances(part, _lit_half(nose)) <= _SAME_SKIN) for part in (cheeks, forehead)]
            votes.append(bool(bare[0] < 0.65 and bare[1] > 0.75))
    return 2 * sum(votes) > len(votes)


def _is_on_hairline(crown: Floats, skin: Floats) -> bool:
    """Return whether the crown shows both skin and hair, so that the slightest nod would change its colour."""
    nearest, farthest = np.quantile(_distances(crown, skin), [0.25, 0.75])
    return bool(nearest < _SAME_SKIN and farthest > 1.5 * _SAME_SKIN)


def _lit_half(colours: Floats) -> Floats:
    """Return the lighter half of the colours, so that a shadow on one side of the face does not count."""
    return np.asarray(colours[colours[:, 0] >= np.median(colours[:, 0])])


def _matt_half(colours: Floats) -> Floats:
    """Return the darker half of the colours, because the shine on hair has the colour of the light."""
    return np.asarray(colours[colours[:, 0] <= np.median(colours[:, 0])])


def _distances(colours: Floats, others: Floats) -> Floats:
    """Return each colour's weighted CIELAB distance from the median of `others`."""
    return np.asarray(np.linalg.norm((colours - np.median(others, axis=0)) * _SHADE_WEIGHTS, axis=1))


def _head_axes(landmarks_52: Floats) -> tuple[Floats, Floats, Floats]:
    """Return the point between the eyes, the vector from eye to eye, and that from the eyes to the mouth."""
    eyes = landmarks_52[:2].mean(axis=0)
    return eyes, landmarks_52[1] - landmarks_52[0], landmarks_52[3:].mean(axis=0) - eyes


def _turn(landmarks_52: Floats) -> float:
    """Return how far the tip of the nose lies to the right of the face's midline, in eye distances."""
    eyes, right, down = _head_axes(landmarks_52)
    return float((np.linalg.pinv(np.stack([right, down], axis=1)) @ (landmarks_52[2] - eyes))[0])


def _sample(image: Pixels, landmarks_52: Floats, places: Floats, mask: Pixels | None = None) -> Floats:
    """Return the colours (N, 3) at a head's places, with NaN outside the image or the mask."""
    eyes, right, down = _head_axes(landmarks_52)
    points = np.rint(eyes + places @ np.stack([right, down]))
    inside = ((points >= 0) & (points < image.shape[1::-1])).all(axis=1)
    colours = np.full((len(places), 3), np.nan)
    if inside.any():
        x, y = points[inside].astype(int).T
        lab = _to_lab(image[y, x])
        colours[inside] = lab if mask is None else np.where(mask[y, x, None] > 0, lab, np.nan)
    return colours


def _to_lab(rgb_N3: Pixels | Floats) -> Floats:
    return np.asarray(cv2.cvtColor(rgb_N3[None].astype(np.float32) / 255, cv2.COLOR_RGB2Lab)[0])


def _by_part(pictures: Sequence[dict[str, Floats]]) -> dict[str, list[Lab]]:
    """Return each part's median colour in each picture that shows it."""
    medians: dict[str, list[Lab]] = {}
    for picture in pictures:
        for part, colours in picture.items():
            medians.setdefault(part, []).append(np.median(colours, axis=0).tolist())
    return medians
