"""The evaluation table of version 0.1.0, which was a flat list of estimates."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import rich.table
from numpy.typing import NDArray
from rich.text import Text

from magicid.evaluation import results
from magicid.evaluation.cells import cell
from magicid.evaluation.intervals import LEVEL, RESAMPLES, Interval, hierarchical
from magicid.evaluation.names import MEASURES, display_names, method_name
from magicid.evaluation.table import SHOWN, by_method
from magicid.schema import MetricRow
from magicid.utils.markdown import table as markdown_table

# That version also exported these constants.
METHODS = ("base", "sft", "hpo")
METRICS = tuple(MEASURES)
NAMES = {method: method_name(method) for method in METHODS}
TITLES = {metric: measure.name for metric, measure in MEASURES.items()}
DIGITS = {metric: measure.digits for metric, measure in MEASURES.items()}


@dataclass(frozen=True)
class PersonEstimate:
    """One metric of one method for one identity. `n` clips have a value, and `nulls` clips have none."""

    identity_id: str
    method: str
    metric: str
    mean: float | None
    low: float | None
    high: float | None
    n: int
    nulls: int


def bootstrap(
    values: Sequence[float] | NDArray[Any], *, seed: int = 0, resamples: int = RESAMPLES, level: float = LEVEL
) -> tuple[float | None, float | None, float | None]:
    """Return the mean of one person's values, and the bounds of its bootstrap confidence interval."""
    return _mean_and_bounds(hierarchical(values, [0] * len(values), seed=seed, resamples=resamples, level=level))


def table(rows: Sequence[MetricRow], *, seed: int = 0) -> list[PersonEstimate]:
    """Return an estimate for each identity, method and metric."""
    estimates = []
    for (identity_id, method), group in by_method(rows).items():
        for metric in MEASURES:
            interval = results.estimate(group, metric, seed=seed)
            mean, low, high = _mean_and_bounds(interval)
            clips = interval.clips if interval else 0
            estimates.append(PersonEstimate(identity_id, method, metric, mean, low, high, clips, len(group) - clips))
    return estimates


def measured(estimates: Sequence[PersonEstimate]) -> tuple[str, ...]:
    """Return `face_sim`, and every other metric that has a value."""
    available = {estimate.metric for estimate in estimates if estimate.mean is not None} | {"face_sim"}
    return tuple(metric for metric in MEASURES if metric in available)


def markdown(estimates: Sequence[PersonEstimate]) -> str:
    """Format the measured metrics as a Markdown table."""
    metrics = measured(estimates)
    return markdown_table(
        ["identity", "method", "N", *display_names(metrics)], _format_rows(estimates, metrics), left=2
    )


def render(estimates: Sequence[PersonEstimate]) -> rich.table.Table:
    """Build a table of the main metrics for a terminal."""
    rendered = rich.table.Table("identity", "method", "N", *display_names(SHOWN), box=None)
    for row in _format_rows(estimates, SHOWN):
        rendered.add_row(*map(Text, row))
    return rendered


def _mean_and_bounds(interval: Interval | None) -> tuple[float | None, float | None, float | None]:
    return (interval.mean, interval.low, interval.high) if interval else (None, None, None)


def _format_rows(estimates: Sequence[PersonEstimate], metrics: Sequence[str]) -> Iterator[list[str]]:
    groups: dict[tuple[str, str], list[PersonEstimate]] = {}
    for estimate in estimates:
        groups.setdefault((estimate.identity_id, estimate.method), []).append(estimate)
    for (identity_id, method), group in groups.items():
        clips = max(each.n + each.nulls for each in group)
        intervals = {
            each.metric: Interval(each.mean, each.low, each.high, each.n, people=1, seeds=1)
            for each in group
            if each.mean is not None
        }
        cells = [cell(intervals.get(metric), DIGITS[metric], clips) for metric in metrics]
        yield [identity_id, method, str(clips), *cells]
