"""Prepares the charts of motion against face similarity, with the mean and interval of each training stage."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from magicid.evaluation.intervals import Interval
from magicid.evaluation.names import MOTIONS
from magicid.evaluation.report.comparison import METHODS, Line
from magicid.evaluation.report.scale import BOTTOM, LEFT, RIGHT, TOP, Scale, ends


@dataclass(frozen=True)
class Plane:
    """A chart of one motion metric against face similarity.

    `points` holds one (method, face similarity, motion) tuple per method.
    """

    motion: str
    points: list[tuple[str, Interval, Interval]]
    x: Scale
    y: Scale


def planes(lines: Sequence[Line]) -> list[Plane]:
    """Return a chart of motion against face similarity for each motion metric.

    `lines` holds one identity's rows of the results table. A chart is omitted if fewer than two methods have values.
    """
    charts = []
    for motion in MOTIONS:
        points = [
            (line.method, line.means["face_sim"], line.means[motion])
            for line in lines
            if line.method in METHODS and {"face_sim", motion} <= set(line.means)
        ]
        if len(points) > 1:
            x = Scale.over(ends(face for _, face, _ in points), LEFT, RIGHT)
            y = Scale.over([0.0, *ends(movement for _, _, movement in points)], BOTTOM, TOP + 8)
            charts.append(Plane(motion, points, x, y))
    return charts
