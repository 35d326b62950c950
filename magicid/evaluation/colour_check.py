"""Compares the skin and hair colours of an adapter's held-out clips with those of the person's photos.

Light changes the colours, so only the median clip counts, and only a large difference.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from magicid.evaluation.head_colours import HAIR, SKIN, Floats, Lab
from magicid.recipe import Evaluation
from magicid.schema import MetricRow

MIN_CLIPS = 3  # With fewer, one dim scene would decide the median.
_MOVED_SHARE = 0.75  # HPO must have moved this share of the clips in the same direction.
_MIN_CHROMA = 5.0  # A greyer colour, as in a black-and-white photo, has no hue.


@dataclass(frozen=True)
class Axis:
    """One compared property of a part's colour.

    Attributes:
        values: Computes the property from CIELAB colours (N, 3). It is NaN for a colour that lacks it.
        tolerance: The distance from the median photo that other light can explain, even if all photos share one light.
        margin: The size of a clear step, beyond the photos' range or from SFT.
        directions: The words for a lower and a higher value.
    """

    part: str
    name: str
    values: Callable[[Floats], Floats]
    tolerance: float
    margin: float
    directions: tuple[str, str]


def _hue_degrees(colours: Floats) -> Floats:
    _, a, b = colours.T
    return np.where(np.hypot(a, b) >= _MIN_CHROMA, np.degrees(np.arctan2(b, a)), np.nan)


def _axes(settings: Evaluation) -> list[Axis]:
    return [
        Axis(SKIN, "L*", lambda colours: colours[:, 0], settings.skin_tolerance, 5, ("darker", "lighter")),
        # At the chroma of skin, about 20, a step of 14 degrees is as large as one of 5 in L*.
        Axis(SKIN, "hue angle", _hue_degrees, 25, 14, ("redder", "yellower")),
        # Black, grey and white hair have no hue angle.
        Axis(HAIR, "L*", lambda colours: colours[:, 0], 25, 8, ("darker", "lighter")),
        Axis(HAIR, "a*", lambda colours: colours[:, 1], 15, 5, ("less red", "redder")),
        Axis(HAIR, "b*", lambda colours: colours[:, 2], 20, 7, ("less yellow", "yellower")),
    ]


@dataclass(frozen=True)
class Reading:
    """The result on one axis.

    Attributes:
        low, high: The photos' range.
        clips, sft: The median clip of the adapter, and of SFT if that was measured on the same prompts and seeds.
        is_outside: Whether the median clip lies clearly outside the photos' range.
        is_moved: Whether HPO moved the clips clearly away from the photos, to a median outside that range.
    """

    axis: Axis
    low: float
    high: float
    clips: float
    sft: float | None
    is_outside: bool
    is_moved: bool

    @property
    def direction(self) -> str:
        """How the clips differ from the photos, such as "darker". It is empty unless they differ clearly."""
        return self.axis.directions[self.clips > self.high] if self.is_outside or self.is_moved else ""


@dataclass(frozen=True)
class PartColours:
    """The comparison of the skin or the hair. `photos` and `clips` are the median colours."""

    part: str
    photos: Lab
    clips: Lab
    readings: list[Reading]

    @property
    def warning(self) -> tuple[str, str] | None:
        """The problem and the action, or None if the colours do not differ clearly."""
        directions = " and ".join(reading.direction for reading in self.readings if reading.direction)
        if not directions:
            return None
        name = "hair or head covering" if self.part == HAIR else self.part
        if any(reading.is_moved for reading in self.readings):
            action = "raise hpo.head_colour or lower hpo.learning_rate for this person, and train again"
            return f"HPO made the {name} {directions}, away from the photos", action
        action = f"add photos that show the {name} in daylight, or raise sft.steps for this person, and train again"
        return f"the {name} is {directions} in the clips than in the photos", action


def compare(settings: Evaluation, rows: Sequence[MetricRow], sft_rows: Sequence[MetricRow] = ()) -> list[PartColours]:
    """Compare one adapter's held-out clips with the photos. A part that fewer than `MIN_CLIPS` clips show is omitted.

    Args:
        sft_rows: The clips of the SFT adapter from which HPO started, if they were measured.
    """
    parts = []
    for part in (SKIN, HAIR):
        shown = [row for row in rows if part in row.colours and row.photo_colours.get(part)]
        if len(shown) < MIN_CLIPS:
            continue
        twins = {(row.prompt, row.seed): row.colours[part] for row in sft_rows if part in row.colours}
        photos, clips = np.array(shown[0].photo_colours[part]), np.array([row.colours[part] for row in shown])
        sft = np.array([twins.get((row.prompt, row.seed), [np.nan] * 3) for row in shown])
        axes = [axis for axis in _axes(settings) if axis.part == part]
        readings = [_read(axis, *map(axis.values, (photos, clips, sft))) for axis in axes]
        photo, clip = (np.median(colours, axis=0).tolist() for colours in (photos, clips))
        parts.append(PartColours(part, photo, clip, list(filter(None, readings))))
    return parts


def _read(axis: Axis, photos: Floats, clips: Floats, sft: Floats) -> Reading | None:
    """Compare the values on one axis, or return None if too few are known. `sft` has one value for each clip."""
    photos = photos[np.isfinite(photos)]
    if not len(photos) or np.isfinite(clips).sum() < MIN_CLIPS:
        return None
    low, high, median = float(photos.min()), float(photos.max()), float(np.nanmedian(clips))
    centre, margin = float(np.median(photos)), axis.margin
    is_outside = abs(median - centre) > axis.tolerance and not low - margin <= median <= high + margin
    paired = np.isfinite(clips - sft)
    if paired.sum() < MIN_CLIPS:
        return Reading(axis, low, high, median, None, is_outside, is_moved=False)
    # Two clips of one prompt and seed have a similar light, so a smaller difference counts here.
    after, before = clips[paired], sft[paired]
    is_consistent = np.mean(after > before if median > high else after < before) >= _MOVED_SHARE
    step = np.median(np.abs(after - centre) - np.abs(before - centre))
    is_moved = is_consistent and step > margin and not low <= median <= high
    return Reading(axis, low, high, median, float(np.median(before)), is_outside, bool(is_moved))
