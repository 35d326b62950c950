"""Measures whether a method improves on the trade-off between face similarity and motion, the paper's main claim.

Self-reconstruction (training on the photos alone) loses motion as it gains face similarity. Its checkpoints, with the
base model as step 0, form a piecewise-linear curve of motion against face_sim. A method is compared with two points of
that curve: the point with the same face_sim (giving a ratio of motions) and the point with the same motion (giving a
difference in face_sim). If the curve crosses a value more than once, its best crossing is used. If it never reaches the
value, its nearest checkpoint is used.

Confidence intervals come from `intervals.py`. They use only the (person, prompt, seed) combinations that the method and
every checkpoint share, so each resample moves the method and the curve together.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from magicid.evaluation import intervals, results
from magicid.evaluation.intervals import Interval, hierarchical
from magicid.evaluation.names import MOTIONS
from magicid.schema import MetricRow

RECONSTRUCTION = ("sft", "dreambooth", "magicme", "sft_moving", "sft_captions", "sft_moving_captions")
"""Methods that train on the photos alone."""
Curve = tuple[str, str]
"""The (method, setting) that identifies a self-reconstruction curve."""


@dataclass(frozen=True)
class Beyond:
    """The comparison of a method's last checkpoint with one self-reconstruction curve, for one motion metric.

    Attributes:
        motion: The method's motion divided by the curve's motion at the same face_sim.
        identity: The method's face_sim minus the curve's face_sim at the same motion.
        reached: Whether the curve's range includes the method's face_sim, and whether it includes the method's motion.
            If not, the nearest checkpoint was used.
    """

    method: str
    setting: str
    step: int
    curve: Curve
    measure: str
    motion: Interval
    identity: Interval
    reached: tuple[bool, bool]


def beyond(rows: Sequence[MetricRow], whole: str = "identity_id") -> list[Beyond]:
    """Compare every other method with every self-reconstruction curve, for both motion metrics.

    Args:
        whole: The row field that the bootstrap resamples at its top level. The default resamples people. With `prompt`,
            the intervals reflect the choice of prompts instead, largely ignore the correlation between a person's
            clips, and report the number of prompts as `people`.
    """
    rows = results.of_usual_length(rows)
    curves = {
        key: method_rows
        for key, method_rows in results.grouped(rows, ["method", "setting"]).items()
        if key[0] in RECONSTRUCTION
    }
    base, comparisons = [row for row in rows if row.method == "base"], []
    last = [row for row in results.last_steps(rows) if row.method not in (*RECONSTRUCTION, "base", "renderer")]
    for (method, setting, step), method_rows in results.grouped(last, results.BY).items():
        for key, curve_rows in curves.items():
            checkpoints = [base, *(part for _, part in sorted(results.grouped(curve_rows, ["step"]).items()))]
            for measure in MOTIONS:
                comparison = _compare_with_curve(method_rows, [part for part in checkpoints if part], measure, whole)
                if comparison is not None:
                    comparisons.append(Beyond(method, setting, step, (key[0], key[1]), measure, *comparison))
    return comparisons


def _compare_with_curve(
    method_rows: Sequence[MetricRow], checkpoints: Sequence[Sequence[MetricRow]], measure: str, whole: str
) -> tuple[Interval, Interval, tuple[bool, bool]] | None:
    """Return the motion ratio, the face_sim difference and `Beyond.reached`, or None if no clip is shared by all."""
    matched = results.matched([method_rows, *checkpoints], ["face_sim", measure], whole)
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
    """Return the largest y of a polyline at x = `at`, or the y of the nearest vertex if `at` is out of range.

    Args:
        x, y: Vertex coordinates in order, shape (..., S).
        at: Query positions, shape (...).
    """
    nearest = np.abs(x - at[..., None]).argmin(-1)[..., None]
    nearest_y = np.take_along_axis(y, nearest, -1)[..., 0]
    best_y = np.full(at.shape, -np.inf)
    for segment in range(x.shape[-1] - 1):
        left, right = x[..., segment] - at, x[..., segment + 1] - at
        crosses = left * right <= 0
        width = np.where(left == right, 1.0, left - right)
        fraction = np.where(left == right, 0.0, left / width)
        value = y[..., segment] + fraction * (y[..., segment + 1] - y[..., segment])
        best_y = np.where(crosses, np.maximum(best_y, value), best_y)
    return np.where(np.isfinite(best_y), best_y, nearest_y)
