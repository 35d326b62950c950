"""Measures how far a clip's skin and hair are from the photos, on one scale for every skin tone."""

from __future__ import annotations

from statistics import fmean

import numpy as np

from magicid.evaluation.head_colours import SKIN, Floats
from magicid.schema import MetricRow

_REFERENCE_LIGHTNESS = 70.0  # Light skin. Every darker skin has narrower limits in L*.
_LIGHTNESS_OFFSET = 16.0  # L* plus this offset is proportional to the cube root of the luminance.


def skin_scale(photos_N3: Floats) -> float:
    """Return the factor that converts a CIELAB difference on light skin to the same relative change of this skin.

    More light multiplies L* + 16, a* and b* by one factor, so doubling the luminance adds 22 L* to light skin, but only
    12 to skin of L* 30. `photos_N3` has the skin's CIELAB colour in each photo.
    """
    return (float(np.median(photos_N3[:, 0])) + _LIGHTNESS_OFFSET) / (_REFERENCE_LIGHTNESS + _LIGHTNESS_OFFSET)


def colour_error(row: MetricRow) -> float | None:
    """Return a clip's CIELAB distance from the median photo, as the mean of its skin and its hair.

    The skin's distance is divided by `skin_scale`. A part that was not measured is skipped, and without either part the
    result is None. The distance includes the scene's light, so compare only clips of the same prompt and seed.
    """
    errors = []
    for part, colour in row.colours.items():
        photos = np.array(row.photo_colours.get(part, []))
        if len(photos):
            distance = float(np.linalg.norm(colour - np.median(photos, axis=0)))
            errors.append(distance / skin_scale(photos) if part == SKIN else distance)
    return fmean(errors) if errors else None
