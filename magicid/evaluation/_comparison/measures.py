"""Defines the measures of a comparison, such as likeness and motion, and reads their values from a clip's metrics.

A side is one of the compared sets of clips.
"""

from __future__ import annotations

from collections.abc import Sequence

from magicid.evaluation._colour_error import colour_error
from magicid.evaluation.names import MEASURES, Measure
from magicid.evaluation.retention import PROMPT_METRICS
from magicid.schema import MetricRow

COLOUR_ERROR = "colour_error"
METRICS: dict[str, Sequence[str]] = {
    "likeness": ("face_sim",),
    "motion": ("dynamic_magnitude",),
    "jitter": ("warp_error",),
    "prompt": PROMPT_METRICS,
    "colours": (COLOUR_ERROR,),
}
"""Each measure uses the first of its metrics that both sides have."""
DISPLAY = {**MEASURES, COLOUR_ERROR: Measure("distance of the skin and the hair from the photos", 2, "CIELAB")}


def direction(measure: str) -> int:
    """Return 1 if a higher value is better, and otherwise -1."""
    return -1 if measure in ("jitter", "colours") else 1


def value_of(row: MetricRow, metric: str) -> float | None:
    """Return a clip's value, or None if it was not measured."""
    if metric == "face_sim" and row.face_detect_rate == 0:  # A side must not gain by losing the face.
        return 0.0
    return colour_error(row) if metric == COLOUR_ERROR else getattr(row, metric)
