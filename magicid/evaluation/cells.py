"""Text formatting for the cells of result tables."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from magicid.evaluation.intervals import Interval
from magicid.evaluation.names import method_name
from magicid.schema import MetricRow


def measured_metrics(rows: Sequence[MetricRow], names: Sequence[str]) -> list[str]:
    """Return the metrics in `names` that have a value in at least one row."""
    return [name for name in names if any(getattr(row, name) is not None for row in rows)]


def method_label(method: str, setting: str) -> str:
    """Return a method's label for tables, such as "HPO" or "HPO, hpo.beta=100".

    `setting` lists the recipe keys that were changed for this variant of the method, and may be empty.
    """
    return method_name(method) + (f", {setting}" if setting else "")


def cell(interval: Interval | None, digits: int, clips: int | None = None, sign: Literal["", "+"] = "") -> str:
    """Format an estimate as `mean [low, high]`, or as a dash if `interval` is None.

    Args:
        digits: Number of decimals.
        clips: Total number of clips. If some of them have no value for the metric, the cell shows their number.
        sign: Pass "+" to put a plus sign before positive numbers.
    """
    if interval is None:
        return "–"
    text = f"{interval.mean:{sign}.{digits}f}"
    if interval.low is not None:
        text += f" [{interval.low:{sign}.{digits}f}, {interval.high:{sign}.{digits}f}]"
    missing = (clips or interval.clips) - interval.clips
    return f"{text} ({missing} null)" if missing else text


def number(value: float | None, digits: int) -> str:
    """Format a number with `digits` decimals, or as a dash if it is None."""
    return "–" if value is None else f"{value:.{digits}f}"
