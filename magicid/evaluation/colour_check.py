"""Compares the skin and hair colours of an adapter's held-out clips with those of the person's photos.

Light changes the colours, so only the median clip counts, and only a large difference. A difference that
disappears when the clips are relit towards the light of the photos is only a hint, and so is any but a gross difference
of the hair. The check often misses lightened skin, which looks like the same skin in brighter light.

A flag (`PartColours.warning`) keeps the adapter from counting as ready for use, whereas a hint does not. SFT is the
fine-tuning on the photos, and HPO is the preference training that follows it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from magicid.evaluation._colour_error import skin_scale
from magicid.evaluation._relighting import relit
from magicid.evaluation.head_colours import HAIR, SKIN, Floats, Lab
from magicid.recipe import Evaluation
from magicid.schema import MetricRow

MIN_CLIPS = 3  # With fewer, one dim scene would decide the median.
# A part is flagged beyond this multiple of its limits. Daylight on the crown alone can take hair beyond the limits.
_FLAG_MULTIPLE = {SKIN: 1.0, HAIR: 2.0}
_MIN_CHROMA = 5.0  # A greyer colour, as in a black-and-white photo, has no hue.
_SKIN_HUE = 50.0  # Hue angles wrap around opposite this usual hue of skin, in degrees.
_HUE = "hue angle"
_CHROMA = "chroma"
_SATURATED = "more saturated"


@dataclass(frozen=True)
class Axis:
    """One compared property of a part's colour.

    Attributes:
        values: Computes the property from CIELAB colours (N, 3). It is NaN for a colour that lacks it.
        tolerance: The distance from the median photo that other light can explain, even if all photos share one light.
        margin: The size of a clear step beyond the photos' range.
        directions: The words for a lower and a higher value.
        scale: Converts values to the scale of `tolerance` and `margin`.
    """

    part: str
    name: str
    values: Callable[[Floats], Floats]
    tolerance: float
    margin: float
    directions: tuple[str, str]
    scale: Callable[[Floats], Floats] = np.asarray


def _chroma(colours: Floats) -> Floats:
    return np.asarray(np.hypot(colours[:, 1], colours[:, 2]))


def _hue_degrees(colours: Floats) -> Floats:
    from_skin = (np.degrees(np.arctan2(colours[:, 2], colours[:, 1])) - _SKIN_HUE + 180) % 360 - 180
    return np.where(_chroma(colours) >= _MIN_CHROMA, _SKIN_HUE + from_skin, np.nan)


def _lightness(colours: Floats) -> Floats:
    return colours[:, 0]


def _skin_axes(settings: Evaluation, photos: Floats) -> list[Axis]:
    """Return the skin's axes. Their limits are relative to the photos, so every skin may change by the same factor."""
    scale = skin_scale(photos)
    axes = [Axis(SKIN, "L*", _lightness, settings.skin_tolerance * scale, 5 * scale, ("darker", "lighter"))]
    if chromas := [chroma for chroma in _chroma(photos) if chroma >= _MIN_CHROMA]:
        root = float(np.median(np.sqrt(chromas)))
        axes += [
            # At the chroma of skin, about 20, a step of 14 degrees is as large as one of 5 in L*.
            Axis(SKIN, _HUE, _hue_degrees, 25, 14, ("redder", "yellower")),
            # On the scale of roots, a chroma of 20 may fall to 8 or rise to 37.
            Axis(SKIN, _CHROMA, _chroma, 0.36 * root, 0.18 * root, ("greyer", _SATURATED), np.sqrt),
        ]
    return axes


_HAIR_AXES = [  # Black, grey and white hair have no hue angle.
    Axis(HAIR, "L*", _lightness, 25, 8, ("darker", "lighter")),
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
        is_moved: Whether it does so although SFT's median clip does not. This decides only the advice.
        is_close: Whether the difference is at most half of a gross one, so that further clips are unlikely to matter.
        is_gross: Whether the difference is large enough for a flag.
    """

    axis: Axis
    low: float
    high: float
    clips: float
    sft: float | None
    is_outside: bool
    is_moved: bool
    is_close: bool = False
    is_gross: bool = False

    @property
    def direction(self) -> str:
        """How the clips differ from the photos, such as "darker". It is empty unless they differ clearly."""
        if not self.is_outside:
            return ""
        is_higher = self.clips > self.high
        if self.axis.name == _HUE and (self.clips > 110 if is_higher else self.clips < -20):  # Beyond yellow or red.
            return "greener" if is_higher else "bluer"
        return self.axis.directions[is_higher]


@dataclass(frozen=True)
class PartColours:
    """The comparison of the skin or the hair.

    Attributes:
        photos, clips: The median colours.
        light_explains: Whether the colours differ clearly, but no more than other light can make them differ.
    """

    part: str
    photos: Lab
    clips: Lab
    readings: list[Reading]
    light_explains: bool = False

    @property
    def _name(self) -> str:
        return "hair or head covering" if self.part == HAIR else self.part

    @property
    def _directions(self) -> str:
        return " and ".join(reading.direction for reading in self.readings if reading.direction)

    @property
    def is_moved(self) -> bool:
        """Whether SFT's clips show that HPO caused a gross difference."""
        return any(reading.is_gross and reading.is_moved for reading in self.readings)

    @property
    def hint(self) -> tuple[str, str] | None:
        """The difference and the action if light can explain the difference, or else None."""
        if not self.light_explains:
            return None
        difference = f"the {self._name} looks {self._directions} in the clips than in the photos"
        return f"{difference}, which may be due to the light", "look at a few videos to check the colour"

    @property
    def warning(self) -> tuple[str, str] | None:
        """The problem and the action, or None if the colours do not differ clearly or light can explain it."""
        name = self._name
        directions = self._directions
        if not directions or self.light_explains:
            return None
        if self.is_moved:
            action = "raise hpo.head_colour or lower hpo.learning_rate for this person, and train again"
            return f"HPO made the {name} {directions}, away from the photos", action
        action = f"add photos that show the {name} in other light, or raise sft.steps for this person, and train again"
        return f"the {name} is {directions} in the clips than in the photos", action


def compare(
    settings: Evaluation,
    rows: Sequence[MetricRow],
    sft_rows: Sequence[MetricRow] = (),
    base_rows: Sequence[MetricRow] = (),
) -> list[PartColours]:
    """Compare one adapter's held-out clips with the photos. A part that fewer than `MIN_CLIPS` clips show is omitted.

    Args:
        sft_rows: The clips of the SFT adapter from which HPO started, if they were measured. They show which stage
            caused a difference, but never decide whether it is a warning or a hint.
        base_rows: The base model's clips, which show how much coloured light the prompts ask for.
    """
    parts = []
    for part in (SKIN, HAIR):
        shown = [row for row in rows if part in row.colours and row.photo_colours.get(part)]
        if len(shown) >= MIN_CLIPS:
            parts.append(_compare_part(settings, part, shown, sft_rows, base_rows))
    return parts


def _compare_part(
    settings: Evaluation,
    part: str,
    rows: Sequence[MetricRow],
    sft_rows: Sequence[MetricRow],
    base_rows: Sequence[MetricRow],
) -> PartColours:
    photos = np.array(rows[0].photo_colours[part])
    clips = np.array([row.colours[part] for row in rows])
    sft = np.reshape([twin.colours[part] for twin in _twins(rows, sft_rows) if twin and part in twin.colours], (-1, 3))
    axes = _skin_axes(settings, photos) if part == SKIN else _HAIR_AXES

    def read(colours: Floats) -> list[Reading]:
        return list(filter(None, (_read(axis, *map(axis.values, (photos, colours, sft))) for axis in axes)))

    readings = read(clips)

    def persists(differs: Callable[[Reading], bool], lights: list[Lab | None]) -> bool:
        """Return whether the clips differ as they are, and in every light between `lights` and that of the photos."""
        if not any(map(differs, readings)):
            return False
        candidates = map(read, relit(clips, lights, [row.photo_light for row in rows]))
        # A light that turns the skin grey only hides its hue, so it explains nothing.
        return all(len(found) < len(axes) or any(map(differs, found)) for found in candidates)

    base_lights = [(twin.light if twin else None) or row.light for row, twin in zip(rows, _twins(rows, base_rows))]
    is_flagged = (
        persists(lambda reading: reading.is_gross, [row.light for row in rows])
        # Light would have to cancel the skin's colour exactly, in most scenes, to leave it without a hue.
        or any(each.is_gross and each.axis.name == _CHROMA and each.clips < _MIN_CHROMA for each in readings)
        # An adapter that oversaturates the whole picture would otherwise pass for warm light.
        or persists(lambda reading: reading.direction == _SATURATED, base_lights)
    )
    light_explains = any(reading.is_outside for reading in readings) and not is_flagged
    photo, clip = (np.median(colours, axis=0).tolist() for colours in (photos, clips))
    return PartColours(part, photo, clip, readings, light_explains)


def _twins(rows: Sequence[MetricRow], others: Sequence[MetricRow]) -> list[MetricRow | None]:
    """Return each row's clip of the same prompt and seed among `others`."""
    by_clip = {(row.prompt, row.seed): row for row in others}
    return [by_clip.get((row.prompt, row.seed)) for row in rows]


def _read(axis: Axis, photos: Floats, clips: Floats, sft: Floats) -> Reading | None:
    """Compare the values on one axis, or return None if too few are known."""
    # Black-and-white photos say nothing about the chroma of the skin.
    photos = photos[photos >= _MIN_CHROMA if axis.name == _CHROMA else np.isfinite(photos)]
    clips, sft = (values[np.isfinite(values)] for values in (clips, sft))
    if len(clips) < MIN_CLIPS:
        return None
    has_sft = len(sft) >= MIN_CLIPS
    difference = _difference(axis, photos, clips)
    return Reading(
        axis,
        low=float(photos.min()),
        high=float(photos.max()),
        clips=float(np.median(clips)),
        sft=float(np.median(sft)) if has_sft else None,
        is_outside=difference > 1,
        is_moved=difference > 1 and has_sft and _difference(axis, photos, sft) <= 1,
        is_close=difference <= _FLAG_MULTIPLE[axis.part] / 2,
        is_gross=difference > _FLAG_MULTIPLE[axis.part],
    )


def _difference(axis: Axis, photos: Floats, clips: Floats) -> float:
    """Return the median clip's distance from the photos, as a multiple of the limit that it exceeds less."""
    photos = axis.scale(photos)
    median = np.median(axis.scale(clips))
    beyond_range = max(photos.min() - median, median - photos.max())
    return float(min(abs(median - np.median(photos)) / axis.tolerance, beyond_range / axis.margin))
