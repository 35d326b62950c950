"""Measures whether a method improves on the trade-off between face similarity and motion, the paper's main claim.

The baseline is self-reconstruction, which means training on the photos alone. It loses motion as it gains face
similarity. Its checkpoints, starting with the base model at step 0, form a piecewise-linear curve of motion against
face similarity.

A method is compared with two points on that curve. The point with the same face similarity gives a ratio of motions.
The point with the same motion gives a difference in face similarity. If the curve reaches a value more than once, the
point most favourable to the baseline is used. If it never reaches the value, the nearest checkpoint is used.

Confidence intervals come from the bootstrap in `intervals.py`. It uses only the (person, prompt, seed) combinations
that were measured for the method and for every checkpoint, so each resample selects the same combinations for both.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from magicid.evaluation import intervals, results
from magicid.evaluation._row_selection import by_step
from magicid.evaluation.intervals import Interval, hierarchical
from magicid.evaluation.names import MOTIONS
from magicid.schema import MetricRow

RECONSTRUCTION = ("sft", "dreambooth", "magicme", "sft_moving", "sft_captions", "sft_moving_captions")
"""Methods that train on the photos alone."""
Curve = tuple[str, str]
"""The (method, setting) of a baseline that trains on the photos alone."""


@dataclass(frozen=True)
class BaselineComparison:
    """How far a method's last checkpoint exceeds a baseline that trains on the photos alone.

    The baseline's checkpoints form a curve of motion against face similarity.

    Attributes:
        curve: The baseline's method and setting.
        measure: The name of the motion metric.
        motion: The method's motion divided by the baseline's motion at the same face similarity.
        identity: The method's face similarity minus the baseline's face similarity at the same motion.
        reached: Whether the method's face similarity, and whether its motion, lies within the range of the curve.
            Outside that range, the method is compared with the nearest checkpoint.
    """

    method: str
    setting: str
    step: int
    curve: Curve
    measure: str
    motion: Interval
    identity: Interval
    reached: tuple[bool, bool]


def compare_with_baselines(rows: Sequence[MetricRow], whole: str = "identity_id") -> list[BaselineComparison]:
    """Compare the methods with each baseline that trains on the photos alone, for both motion metrics.

    Each comparison gives the motion ratio at equal face similarity, and the face similarity gain at equal motion.

    Args:
        whole: The row attribute that the bootstrap resamples first. The default resamples people. Pass `prompt` to
            measure the uncertainty from the choice of prompts instead. Those intervals largely ignore the correlation
            between a person's clips, and their `people` attribute counts prompts.
    """
    rows = results.of_usual_length(rows)
    curves = {
        key: method_rows
        for key, method_rows in results.group_rows(rows, ["method", "setting"]).items()
        if key[0] in RECONSTRUCTION
    }
    base = [row for row in rows if row.method == "base"]
    comparisons = []
    last = [row for row in results.last_steps(rows) if row.method not in (*RECONSTRUCTION, "base", "renderer")]
    for (method, setting), method_rows in results.group_rows(last, ["method", "setting"]).items():
        step = max(row.step for row in method_rows)
        for key, curve_rows in curves.items():
            checkpoints = [base, *by_step(curve_rows).values()]
            for measure in MOTIONS:
                comparison = _compare_with_curve(method_rows, [part for part in checkpoints if part], measure, whole)
                if comparison is not None:
                    comparisons.append(
                        BaselineComparison(method, setting, step, (key[0], key[1]), measure, *comparison)
                    )
    return comparisons


def _compare_with_curve(
    method_rows: Sequence[MetricRow], checkpoints: Sequence[Sequence[MetricRow]], measure: str, whole: str
) -> tuple[Interval, Interval, tuple[bool, bool]] | None:
    """Compare a method with the curve of motion against face similarity that a baseline's checkpoints form.

    Returns:
        The motion ratio at equal face similarity, the face similarity gain at equal motion, and two flags that say
            whether the method's face similarity and motion lie within the curve's range. The result is None if no clip
            was measured for the method and for every checkpoint.
    """
    matched = results.match_clips([method_rows, *checkpoints], ["face_sim", measure], whole)
    if not matched:
        return None
    clusters, seeds, values = zip(*matched)

    def motion(means: NDArray[np.float64]) -> NDArray[np.float64]:
        return np.asarray(means[..., 1] / _interpolate(means[..., 2::2], means[..., 3::2], means[..., 0]))

    def identity(means: NDArray[np.float64]) -> NDArray[np.float64]:
        return np.asarray(means[..., 0] - _interpolate(means[..., 3::2], means[..., 2::2], means[..., 1]))

    array = np.array(values)
    mean_face, mean_motion, *curve = intervals.means(array, clusters, seeds)
    reached = _within(mean_face, curve[::2]), _within(mean_motion, curve[1::2])
    motion_ratio, face_gain = (
        hierarchical(array, clusters, seeds, statistic=statistic) for statistic in (motion, identity)
    )
    return (motion_ratio, face_gain, reached) if motion_ratio and face_gain else None


def _within(value: float, among: Sequence[float]) -> bool:
    return bool(min(among) <= value <= max(among))


def _interpolate(x: NDArray[np.float64], y: NDArray[np.float64], at: NDArray[np.float64]) -> NDArray[np.float64]:
    """Interpolate the polyline through the points (x, y) at x = `at`.

    If the polyline passes `at` several times, the largest y is returned. If it never does, the largest y of the
    nearest vertices is returned.

    Args:
        x, y: The coordinates of the vertices in order, shape (..., vertices).
        at: Query positions, shape (...).
    """
    distance = np.abs(x - at[..., None])
    nearest_y = np.where(distance > distance.min(-1, keepdims=True), -np.inf, y).max(-1)
    best_y = np.full(at.shape, -np.inf)
    for segment in range(x.shape[-1] - 1):
        left = x[..., segment] - at
        right = x[..., segment + 1] - at
        crosses = left * right <= 0
        width = np.where(left == right, 1.0, left - right)
        # A vertical segment counts with its higher end.
        fraction = np.where(left == right, y[..., segment + 1] > y[..., segment], left / width)
        value = y[..., segment] + fraction * (y[..., segment + 1] - y[..., segment])
        best_y = np.where(crosses, np.maximum(best_y, value), best_y)
    return np.where(np.isfinite(best_y), best_y, nearest_y)
