"""Draws the figures of the results document from per-clip metrics.

Each point shows a mean and its 95% confidence interval over people, training seeds and clips.

- `face_sim_by_frames`: face similarity against clip length (the paper's figure 2a).
- `motion_by_step`: optical flow and head motion against training steps (the paper's figure 2b).
- `identity_against_motion_*`: motion against face similarity, with one curve through each method's checkpoints.
  Points further up and to the right are better.
- `settings_*`: metrics on held-out prompts against one setting, such as beta or the learning rate.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import matplotlib
from matplotlib.figure import Figure

from magicid.evaluation import results
from magicid.evaluation._figure_style import STYLE, Pictures, render_figure
from magicid.evaluation._row_selection import by_step
from magicid.evaluation.cells import method_label
from magicid.evaluation.headline import RECONSTRUCTION
from magicid.evaluation.intervals import Interval
from magicid.evaluation.names import MEASURES, MOTIONS, method_name, order
from magicid.schema import MetricRow

SETTING_MEASURES = ("face_sim", "dynamic_magnitude", "head_motion", "action")
SETTINGS = ("hpo.beta", "hpo.learning_rate", "sft.learning_rate")
TITLES = {
    "face_sim_by_frames": "Face similarity against the number of frames",
    "motion_by_step": "Motion against training steps",
    "identity_against_motion_dynamic_magnitude": "Motion (optical flow) against face similarity",
    "identity_against_motion_head_motion": "Head motion against face similarity",
    "settings_hpo_beta": "Held-out metrics against beta",
    "settings_hpo_learning_rate": "Held-out metrics against the learning rate of HPO",
    "settings_sft_learning_rate": "Held-out metrics against the learning rate of SFT",
}
_COLOURS = (
    "#6b7280", "#d97706", "#059669", "#7c3aed", "#2563eb", "#db2777", "#0891b2", "#65a30d", "#dc2626",
    "#111827", "#92400e", "#f472b6", "#a3e635", "#1e3a8a", "#c084fc", "#14b8a6", "#78716c",
)  # fmt: skip

Point = tuple[Any, Interval, Interval]


def draw_all(rows: Sequence[MetricRow]) -> dict[str, Pictures]:
    """Draw every figure for which the rows have data. The same rows always give the same bytes.

    Returns:
        A dict that maps each figure's name to {"svg": bytes, "png": bytes}.
    """
    with matplotlib.rc_context(STYLE):  # type: ignore[arg-type]  # The stubs want literal keys.
        return {name: render_figure(figure) for name, figure in _figures(rows)}


def _figures(rows: Sequence[MetricRow]) -> Iterator[tuple[str, Figure]]:
    rows = [_with_label_in_method(row) for row in rows]
    every_length = [row for row in rows if row.frames and not row.setting]  # An unreadable clip has 0 frames.
    rows = results.of_usual_length(rows)
    default_rows = [row for row in rows if not row.setting]
    for motion in MOTIONS:
        if _varies(default_rows, "step") and any(getattr(row, motion) is not None for row in default_rows):
            yield f"identity_against_motion_{motion}", identity_against_motion(default_rows, motion)
    if _varies(every_length, "frames"):
        yield "face_sim_by_frames", face_sim_by_frames(every_length)
    if _varies(default_rows, "step"):
        yield "motion_by_step", motion_by_step(default_rows)
    for key in SETTINGS:
        if lines := setting_lines(results.last_steps(rows), key):
            yield f"settings_{key.replace('.', '_')}", by_setting(lines, key)


def _with_label_in_method(row: MetricRow) -> MetricRow:
    """Give a labelled run curves of its own. Rows with `key=value` settings belong to the plots of sweeps instead."""
    is_label = row.setting and "=" not in row.setting
    return replace(row, method=method_label(row.method, row.setting), setting="") if is_label else row


def identity_against_motion(rows: Sequence[MetricRow], motion: str) -> Figure:
    """Plot the metric `motion` (y) against face similarity (x), with one curve through each method's checkpoints."""
    figure = Figure(figsize=(7.6, 4.4))
    axes = figure.subplots()
    for method, colour in _method_colours(rows):
        points = curve(rows, method, motion)
        if not points:
            continue
        steps, x, y = zip(*points)
        marker = "o" if steps[-1] else "s"
        _plot_with_error_bars(
            axes, [face.mean for face in x], y, method_name(method), colour, xerr=_error_bar_lengths(x), marker=marker
        )
        if len(points) > 1:
            end = (x[-1].mean, y[-1].mean)
            axes.annotate(f"{steps[-1]}", end, textcoords="offset points", xytext=(4, 4), fontsize=7)
    axes.set(xlabel=MEASURES["face_sim"].with_unit, ylabel=MEASURES[motion].with_unit)
    axes.set_ylim(bottom=0)
    figure.legend(loc="outside right upper")
    return figure


def curve(rows: Sequence[MetricRow], method: str, motion: str) -> list[Point]:
    """Return (training step, face similarity, motion) for each checkpoint of a method, sorted by step.

    `motion` names the motion metric to use. Both metrics are given as a mean with its confidence interval.
    """
    points = []
    for step, members in _curve_rows(rows, method).items():
        x = results.estimate(members, "face_sim")
        y = results.estimate(members, motion)
        if x and y:
            points.append((step, x, y))
    return points


def _curve_rows(rows: Sequence[MetricRow], method: str) -> dict[int, list[MetricRow]]:
    """Return the rows that form a method's curve, by training step.

    A method that trains on the photos alone starts from the base model, so the base model's rows are included as step
    0. Preference training starts from an adapter, so its curve begins at its first measured step.
    """
    own = [row for row in rows if row.method == method]
    people = {row.identity_id for row in own} if method in RECONSTRUCTION else set()
    return by_step([row for row in rows if row.method == "base" and row.identity_id in people]) | by_step(own)


def face_sim_by_frames(rows: Sequence[MetricRow]) -> Figure:
    """Plot face similarity against clip length.

    Only prompts and training runs that were measured at every length are included.
    """
    kept = []
    for method_rows in results.group_rows(rows, ["method", "identity_id"]).values():
        lengths = results.group_rows(method_rows, ["frames"])
        if len(lengths) == 1:
            continue
        step = min(max(row.step for row in part) for part in lengths.values())
        keys_by_length = [{_clip_key(row) for row in part if row.step == step} for part in lengths.values()]
        shared = set.intersection(*keys_by_length)
        kept += [row for row in method_rows if row.step == step and _clip_key(row) in shared]
    figure = Figure(figsize=(6.4, 3.4))
    axes = figure.subplots()
    for method, colour in _method_colours(rows):
        lengths = results.group_rows((row for row in kept if row.method == method), ["frames"])
        _plot_means(axes, {frames: part for (frames,), part in lengths.items()}, "face_sim", method, colour)
    axes.set(xlabel="frames", ylabel=MEASURES["face_sim"].with_unit, xticks=sorted({row.frames for row in kept}))
    figure.legend(loc="outside right upper")
    return figure


def _clip_key(row: MetricRow) -> tuple[str, int, int]:
    return row.prompt, row.seed, row.train_seed


def motion_by_step(rows: Sequence[MetricRow]) -> Figure:
    """Plot optical flow and head motion against training steps in two panels, with one line per method."""
    figure = Figure(figsize=(10.4, 3.4))
    panels = figure.subplots(1, len(MOTIONS))
    for axes, motion in zip(panels, MOTIONS):
        for method, colour in _method_colours(rows):
            if any(row.step for row in rows if row.method == method):  # Skip the base model and the renderer.
                _plot_means(axes, _curve_rows(rows, method), motion, method, colour)
        axes.set(xlabel="training steps", ylabel=MEASURES[motion].with_unit)
        axes.set_ylim(bottom=0)
    legends = [axes.get_legend_handles_labels() for axes in panels]
    handles = {label: handle for legend in legends for handle, label in zip(*legend)}  # Merge the panels' entries.
    figure.legend(handles.values(), handles.keys(), loc="outside right upper")
    return figure


Line = tuple[str, tuple[str, ...]]
"""Identifies one line in the plot of a hyperparameter sweep: the method, and the `key=value` settings held fixed."""
Lines = dict[Line, list[tuple[float, list[MetricRow]]]]


def by_setting(lines: Lines, key: str) -> Figure:
    """Plot a hyperparameter sweep: evaluation metrics against the value of the recipe key `key`, on a log axis.

    `lines` holds the rows of each plotted line, as returned by `setting_lines`.
    """
    figure = Figure(figsize=(12.0, 3.2 + 0.14 * len(lines)))
    panels = figure.subplots(1, len(SETTING_MEASURES))
    shared = set.intersection(*(set(fixed) for _, fixed in lines))
    ticks = sorted({value for sweep in lines.values() for value, _ in sweep})
    for axes, measure in zip(panels, SETTING_MEASURES):
        for number, ((method, fixed), sweep) in enumerate(lines.items(), 1):
            different = ", ".join(part for part in fixed if part not in shared)
            name = method_name(method) + (f": {different}" if different else "")
            points = [(value, estimate) for value, part in sweep if (estimate := results.estimate(part, measure))]
            _plot_with_error_bars(
                axes, [x for x, _ in points], [y for _, y in points], name, _COLOURS[number % len(_COLOURS)]
            )
        axes.set(xlabel=key, ylabel=MEASURES[measure].with_unit, xscale="log")
        axes.set_xticks(ticks, [f"{value:g}" for value in ticks])
        axes.minorticks_off()
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower left", fontsize=7)
    return figure


def setting_lines(rows: Sequence[MetricRow], key: str) -> Lines:
    """Find the hyperparameter sweeps over the recipe key `key`, by grouping rows that differ only in that key.

    Returns:
        A dict that maps (method, other settings) to a list of (value of `key`, rows), sorted by value. A group is
            omitted if `key` has only one value in it.
    """
    sweeps: dict[Line, dict[float, list[MetricRow]]] = {}
    for row in rows:
        value = setting_value(row.setting, key)
        if value is not None:
            parts = [part.strip() for part in row.setting.split(",")]
            fixed = tuple(part for part in parts if setting_value(part, key) is None)
            sweeps.setdefault((row.method, fixed), {}).setdefault(value, []).append(row)
    return {line: sorted(values.items()) for line, values in sweeps.items() if len(values) > 1}


def setting_value(setting: str, key: str) -> float | None:
    """Return the numeric value of `key` in a string such as "hpo.beta=100, hpo.steps=50".

    The result is None if the key is absent or its value is not a number.
    """
    for part in setting.split(","):
        name, equals, text = part.strip().partition("=")
        if equals and name == key:
            try:
                return float(text)
            except ValueError:
                return None
    return None


def _plot_means(axes: Any, groups: dict[int, list[MetricRow]], measure: str, method: str, colour: str) -> None:
    """Plot the mean of the metric `measure` (y) in each group of rows against the group's key (x), with error bars."""
    points = [(value, estimate) for value in sorted(groups) if (estimate := results.estimate(groups[value], measure))]
    _plot_with_error_bars(axes, [x for x, _ in points], [y for _, y in points], method_name(method), colour)


def _plot_with_error_bars(
    axes: Any, x: Sequence[float], y: Sequence[Interval], name: str, colour: str, **overrides: Any
) -> None:
    style = {"marker": "o", "markersize": 3.5, "linewidth": 1.4, "elinewidth": 0.9, "capsize": 2, **overrides}
    if x:
        axes.errorbar(
            x, [interval.mean for interval in y], yerr=_error_bar_lengths(y), label=name, color=colour, **style
        )


def _error_bar_lengths(intervals: Sequence[Interval]) -> list[list[float]]:
    """Return the lengths of the error bars below and above the means. A mean without an interval gets 0."""
    low = [max(0.0, i.mean - i.low) if i.low is not None else 0.0 for i in intervals]
    high = [max(0.0, i.high - i.mean) if i.high is not None else 0.0 for i in intervals]
    return [low, high]


def _method_colours(rows: Sequence[MetricRow]) -> list[tuple[str, str]]:
    """Return a (method, colour) pair for each method in the rows, in the order in which tables list the methods.

    The colours depend only on the set of methods, so figures of the same rows use the same colours.
    """
    methods = sorted({row.method for row in rows}, key=order)
    return [(method, _COLOURS[number % len(_COLOURS)]) for number, method in enumerate(methods)]


def _varies(rows: Sequence[MetricRow], field: str) -> bool:
    """Return whether at least one method has rows with different values of the attribute `field`."""
    methods = [method for method, _ in results.group_rows(rows, ["method", field])]
    return len(methods) > len(set(methods))
