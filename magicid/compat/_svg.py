"""The scales and sizes of the module `magicid.report.svg` in version 0.1.0. Templates now write the markup."""

from __future__ import annotations

import math

from magicid.evaluation.report import scale
from magicid.evaluation.report._ticks import tick_label, tick_values

WIDTH = 340.0
HEIGHT = 206.0

# These four are margins, whereas `scale` has coordinates.
LEFT = scale.LEFT
RIGHT = WIDTH - scale.RIGHT
TOP = scale.TOP
BOTTOM = HEIGHT - scale.BOTTOM

Scale = scale.Scale
label = tick_label


def ticks(low: float, high: float, count: int = 5) -> list[float]:
    """Return about `count` round values between `low` and `high`."""
    return tick_values(low, high, count) if 0 < high - low < math.inf else [low]
