"""Prepares the training curves, with one small chart per group of logged columns. `charts.jinja` draws them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from magicid.evaluation.report.reading import LogRows
from magicid.evaluation.report.scale import BOTTOM, LEFT, RIGHT, TOP, Scale
from magicid.schema import Candidate

LN2 = math.log(2)
SMOOTHING = 12  # The approximate number of log rows that the smoothed line averages over.
_ERRORS = ("policy_winner", "policy_loser", "reference_winner", "reference_loser")
_NOT_PLOTTED = ("step", "steps_per_second")  # The page gives the speed as a number instead of a chart.


@dataclass(frozen=True)
class Group:
    """The definition of one chart: its title and the training log columns that it plots.

    `level` adds a horizontal reference line, and `mark` adds a vertical one. Each is given as (value, label).
    """

    title: str
    columns: tuple[str, ...]
    note: str = ""
    level: tuple[float, str] | None = None
    bounds: tuple[float, float] | None = None
    mark: tuple[float, str] | None = None


@dataclass(frozen=True)
class Line:
    """One curve in a training chart, with its raw and smoothed points in pixel coordinates.

    `css` is the curve's CSS class. The legend shows `name` and `last`, the last logged value.
    """

    css: str
    name: str
    last: str
    raw: list[tuple[float, float]]
    smooth: list[tuple[float, float]]


@dataclass(frozen=True)
class Chart:
    """A training chart that is ready to draw: its definition, its axes and its curves in pixel coordinates."""

    group: Group
    x: Scale
    y: Scale
    lines: list[Line]


_HPO = (
    Group(
        "Preference loss",
        ("loss",),
        "At ln 2 the policy equals the reference. Below it, the policy prefers winners.",
        (LN2, "ln 2"),
    ),
    Group("Preference margin (inside)", ("inside",), "Above 0, the policy ranks the winner higher.", (0.0, "0")),
    Group(
        "Accuracy and gradient factor",
        ("accuracy", "gradient_factor"),
        "An accuracy of 1 means that all pairs are ranked correctly.",
        None,
        (0, 1),
    ),
    Group(
        "Gradient norm of each loss term",
        ("pair_gradient_norm", "face_gradient_norm", "reward_gradient_norm"),
        "The face norm includes the reference loss. The pair norm is averaged over the steps that train on pairs.",
        None,
        (0, 0),
    ),
    Group(
        "Saturated steps",
        ("saturated",),
        "The share of steps in which the pairs give almost no gradient. If it stays near 1, lower hpo.beta.",
        None,
        (0, 1),
    ),
    Group("Velocity errors", _ERRORS, "Solid lines are the policy. Dashed lines are the frozen reference."),
    Group("Likeness in the face-identity loss", ("likeness",), "The loss is 1 minus this face similarity."),
    Group("Reference loss", ("held",), "The distance from the frozen SFT model's target, with any motion guidance."),
    Group("Preference loss on reward pairs", ("reward_loss",), "Extra rewards rank these pairs.", (LN2, "ln 2")),
    Group("Accuracy on reward pairs", ("reward_accuracy", "reward_gradient_factor"), bounds=(0, 1)),
)
_SFT = (Group("SFT loss", ("loss",), "The velocity prediction error on clips made from the photos."),)


def charts(logs: Mapping[str, LogRows]) -> list[Chart]:
    """Return the charts of the training logs. `logs` maps each stage (`sft` or `hpo`) to its log rows.

    The predefined charts, such as the loss, come first. Each remaining log column gets a chart of its own.
    """
    predefined = []
    others = []
    for stage, rows in logs.items():
        groups = _HPO if stage == "hpo" else _SFT
        known = {column for group in groups for column in group.columns}
        other_columns = [column for column in rows[0] if column not in known and column not in _NOT_PLOTTED]
        predefined += [_chart(group, rows) for group in groups]
        others += [
            _chart(Group(f"{stage.upper()} {column.replace('_', ' ')}", (column,)), rows) for column in other_columns
        ]
    return [chart for chart in predefined + others if chart is not None]


def of_candidates(candidates: Sequence[Candidate]) -> list[Chart]:
    """Return two charts that plot the face similarity and the motion of the HPO checkpoints against their step.

    A vertical line marks the checkpoint that was chosen. The result is [] if no checkpoint was chosen.
    """
    best = next((candidate for candidate in candidates if candidate.chosen), None)
    if best is None:
        return []
    rows = [{"step": float(row.step), "likeness": row.likeness, "motion": row.motion} for row in candidates]
    candidate_charts = []
    for column, title, reward, upper_bound in (
        ("likeness", "Likeness", "The identity reward R_id", 1.0),
        ("motion", "Motion", "The motion reward R_dy (px per frame)", 0.0),
    ):
        note = f"{reward} of the validation clips at each HPO step. Step 0 is the SFT adapter."
        chart = _chart(Group(title, (column,), note, bounds=(0.0, upper_bound), mark=(best.step, "chosen")), rows)
        if chart is not None:
            line = replace(chart.lines[0], name=f"step {best.step}", last=f"{getattr(best, column):.3g}")
            candidate_charts.append(replace(chart, lines=[line]))
    return candidate_charts


def speed(rows: LogRows) -> str:
    """Format the median training speed in steps per second, or return "" if it was not logged."""
    values = sorted(value for row in rows if (value := row.get("steps_per_second")) and math.isfinite(value))
    return f"{values[len(values) // 2]:.2g} steps per second" if values else ""


def smooth(values: Sequence[float], window: int = SMOOTHING) -> list[float]:
    """Return the bias-corrected exponential moving average. A NaN value repeats the previous average."""
    decay = 1 - 1 / max(1.0, min(window, len(values) / 5))
    total = weight = 0.0
    averaged = []
    for value in values:
        if math.isfinite(value):
            total = decay * total + value
            weight = decay * weight + 1
        averaged.append(total / weight if weight else math.nan)
    return averaged


def _chart(group: Group, rows: LogRows) -> Chart | None:
    logged = {
        column: [math.nan if row.get(column) is None else float(row[column]) for row in rows]
        for column in group.columns
        if any(column in row for row in rows)
    }
    finite = [value for values in logged.values() for value in values if math.isfinite(value)]
    if not finite:
        return None
    steps = [float(row["step"]) for row in rows]
    x = Scale.over(steps, LEFT, RIGHT, margin=0.0)
    y = Scale.over([*finite, *(group.level or ())[:1], *(group.bounds or ())], BOTTOM, TOP, margin=0.08)
    lines = []
    for number, (column, values) in enumerate(logged.items()):
        css = f"line-{column}" if column in _ERRORS else f"line-{number}"
        raw, mean = (
            [(x(step), y(value)) for step, value in zip(steps, line) if math.isfinite(value)]
            for line in (values, smooth(values))
        )
        last = next((value for value in reversed(values) if math.isfinite(value)), math.nan)
        lines.append(Line(css, column.replace("_", " "), f"{last:.4g}", raw, mean))
    return Chart(group, x, y, lines)
