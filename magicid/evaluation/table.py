"""A run's evaluation summary per identity and method, for the terminal and for adapter manifests."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import rich.table
from rich.console import Console
from rich.text import Text

from magicid.evaluation import results, retention
from magicid.evaluation.cells import cell
from magicid.evaluation.intervals import LEVEL
from magicid.evaluation.names import MEASURES, method_name, order
from magicid.evaluation.verified import VerifiedShare
from magicid.schema import MetricRow
from magicid.utils._terminal_text import build_table

SHOWN = ("face_sim", "dynamic_magnitude", "prompt_score")  # The terminal shows one metric per reward.


def by_method(rows: Sequence[MetricRow]) -> dict[tuple[Any, ...], list[MetricRow]]:
    """Group rows by (identity, method). The groups are sorted by identity, then by the display order of the methods."""
    return results.group_rows(
        sorted(rows, key=lambda row: (row.identity_id, order(row.method))), ["identity_id", "method"]
    )


def summary(rows: Sequence[MetricRow], identity_id: str, method: str) -> dict[str, float]:
    """Return the evaluation results of one identity and method, in the form that an adapter's manifest stores.

    Each metric has the keys `<metric>` (the mean), `<metric>_low` and `<metric>_high` (the confidence interval), and
    `<metric>_n` (the number of clips). Keys without a value are omitted. The result is empty if no row matches.
    """
    matching = [row for row in rows if row.identity_id == identity_id and row.method == method]
    values: dict[str, float | None] = {}
    for metric in MEASURES if matching else ():
        if estimate := results.estimate(matching, metric):
            values |= {metric: estimate.mean, f"{metric}_low": estimate.low, f"{metric}_high": estimate.high}
        values[f"{metric}_n"] = float(estimate.clips if estimate else 0)
    return {name: value for name, value in values.items() if value is not None}


def render_retention(cells: Mapping[str, Sequence[str]]) -> rich.table.Table:
    """Build the table of `retention.cells`, which are given by identity, for an 80-column terminal."""
    rows = [[identity_id, *row] for identity_id, row in cells.items()]
    table = build_table(["identity", *retention.COLUMNS], rows, retention.COLUMNS)
    table.title = retention.TITLE
    table.title_justify = "left"
    return table


def render_verified(shares: Mapping[str, VerifiedShare | None], limit: int | None = None) -> rich.table.Table:
    """Build the table of the `limit` lowest verified shares, given by identity. An unmeasured adapter has None."""
    table = rich.table.Table(box=None, padding=(0, 2, 0, 0), pad_edge=False)
    for header in ("identity", "verified on held-out prompts"):
        table.add_column(header, overflow="fold")
    for name, found in sorted(shares.items(), key=lambda item: (item[1].share if item[1] else -1.0, item[0]))[:limit]:
        text = Text(f"{found.share:.0%} ({found.counts})" if found else "not measured")
        if found and found.is_low:
            text.append(": too few, see the report", "yellow")
        table.add_row(Text(name), text)
    return table


def render(rows: Sequence[MetricRow], width: int = 80) -> rich.table.Table:
    """Build the evaluation table for a terminal of `width` columns, without wrapping a number.

    If the table is too wide, each identity moves to its own line. If it is still too wide, the intervals are left out.
    """
    for has_identity_column in (True, False):
        table = _evaluation_table(rows, has_identity_column=has_identity_column, has_intervals=True)
        if Console(width=10 * width).measure(table).maximum <= width:
            return table
    return _evaluation_table(rows, has_identity_column=True, has_intervals=False)


def _evaluation_table(rows: Sequence[MetricRow], *, has_identity_column: bool, has_intervals: bool) -> rich.table.Table:
    has_traits = any(row.traits is not None for row in rows)
    lines: list[Sequence[str | Text]] = []
    previous = None
    for (identity_id, method), method_rows in by_method(rows).items():
        if previous not in (None, identity_id):
            lines.append([])
        cells = [method_name(method), str(len(method_rows))]
        for metric in SHOWN:
            estimate = results.estimate(method_rows, metric)
            if estimate and not has_intervals:
                estimate = replace(estimate, low=None, high=None)
            cells.append(cell(estimate, 2, len(method_rows)))
        if has_traits:  # A fourth interval would not fit.
            traits = results.estimate(method_rows, "traits")
            cells.append(f"{traits.mean:.0%}" if traits else "–")
        if has_identity_column:
            cells.insert(0, identity_id if identity_id != previous else "")
        elif identity_id != previous:
            lines.append([Text(identity_id, style="bold")])
        lines.append(cells)
        previous = identity_id
    labels = ["identity", "method"] if has_identity_column else [""]
    numbers = ["N", *(MEASURES[metric].name for metric in SHOWN), *(["traits"] if has_traits else [])]
    table = build_table([*labels, *numbers], lines, numbers, gap=1)
    table.caption_justify = "left"
    if has_intervals:
        table.caption = f"mean [{LEVEL:.0%} bootstrap interval over N clips]"
    else:
        table.caption = "mean over N clips; the report has the intervals"
    return table
