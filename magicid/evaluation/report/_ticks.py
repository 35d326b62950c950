"""Chooses and labels the ticks of a chart's axis."""

from __future__ import annotations

import math


def tick_values(low: float, high: float, count: int) -> list[float]:
    min_step = (high - low) / count
    power = 10.0 ** math.floor(math.log10(min_step))
    step = next(power * factor for factor in (1, 2, 2.5, 5, 10) if power * factor >= min_step * (1 - 1e-9))
    first = math.ceil(low / step - 1e-9)
    last = math.floor(high / step + 1e-9)
    return [round(k * step, 12) for k in range(first, last + 1)]


def tick_label(value: float) -> str:
    return f"{value:.4g}".replace("e-0", "e-").replace("-", "−")
