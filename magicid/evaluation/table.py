"""A run's evaluation summary per identity and method, for the terminal and for adapter manifests."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import rich.table
from rich.text import Text

from magicid.evaluation import results, retention
from magicid.evaluation.cells import cell
from magicid.evaluation.intervals import LEVEL
from magicid.evaluation.names import MEASURES, method_name, order
from magicid.evaluation.verified import VerifiedShare
from magicid.schema import MetricRow

SHOWN = ("face_sim", "dynamic_magnitude", "prompt_score")  # The terminal shows one metric per reward.


def by_method(rows: Sequence[MetricRow]) -> dict[tuple[Any, ...], list[MetricRow]]:
    """Group rows by (identity, method). The groups are sorted by identity, then by the display order of the methods."""
    return results.grouped(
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
    table = rich.table.Table(
        "identity",
        *retention.COLUMNS,
        box=None,
        padding=(0, 1, 0, 0),
        pad_edge=False,
        title=retention.TITLE,
        title_justify="left",
    )
    for identity_id, row in cells.items():
        table.add_row(*map(Text, (identity_id, *row)))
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


def render(rows: Sequence[MetricRow]) -> rich.table.Table:
    """Build the evaluation table for an 80-column terminal."""
    table = rich.table.Table(
        box=None,
        padding=(0, 1, 0, 0),
        pad_edge=False,
        caption=f"mean [{LEVEL:.0%} bootstrap interval over N clips]",
        caption_justify="left",
    )
    table.add_column("identity")
    table.add_column("method")
    for header in ("N", *(MEASURES[metric].name for metric in SHOWN)):
        table.add_column(header, justify="right")
    has_traits = any(row.traits is not None for row in rows)
    if has_traits:
        table.add_column("traits", justify="right")
    previous = None
    for (identity_id, method), method_rows in by_method(rows).items():
        if previous not in (None, identity_id):
            table.add_row()
        means = [cell(results.estimate(method_rows, metric), 2, len(method_rows)) for metric in SHOWN]
        if has_traits:  # A fourth interval would not fit.
            traits = results.estimate(method_rows, "traits")
            means.append(f"{traits.mean:.0%}" if traits else "–")
        label = identity_id if identity_id != previous else ""
        table.add_row(*map(Text, (label, method_name(method), str(len(method_rows)), *means)))
        previous = identity_id
    return table
