"""Maps data values to pixel coordinates for the charts that `charts.jinja` draws."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from magicid.evaluation.intervals import Interval
from magicid.evaluation.report._ticks import tick_label, tick_values

LEFT, RIGHT, TOP, BOTTOM = 42.0, 330.0, 12.0, 172.0  # The plot area of a small chart, in pixels.


@dataclass(frozen=True)
class Scale:
    """A linear map from values [low, high] to pixels [start, end]."""

    low: float
    high: float
    start: float
    end: float

    @staticmethod
    def over(values: Sequence[float], start: float, end: float, *, margin: float = 0.06) -> Scale:
        """Return a scale that maps the range of `values`, which must be finite, to the pixels from `start` to `end`.

        The range is extended on each side by the fraction `margin`. If all values are equal, the range is widened so
        that it is not empty.
        """
        low = min(values)
        high = max(values)
        pad = (high - low) * margin if high > low else abs(high) * 0.1 or 1.0
        return Scale(low - pad, high + pad, start, end)

    def __call__(self, value: float) -> float:
        return round(self.start + (value - self.low) / (self.high - self.low) * (self.end - self.start), 1)

    def ticks(self, count: int = 5) -> list[tuple[float, str]]:
        """Return about `count` ticks at round values, as (pixel position, label)."""
        return [(self(value), tick_label(value)) for value in tick_values(self.low, self.high, count)]


def ends(intervals: Iterable[Interval]) -> list[float]:
    """Return the means and bounds of the intervals as one flat list."""
    return [
        value for interval in intervals for value in (interval.mean, interval.low, interval.high) if value is not None
    ]
