"""Selects per-clip metric rows so that summaries cover the same people and clips.

People's adapters are trained for different numbers of steps. A person's evaluation may also stop early, after one of
the numbers of clips in `EARLY_STOPS`.
"""

from __future__ import annotations

from collections.abc import Sequence

from magicid.evaluation import results
from magicid.evaluation._result_rows import without_checkpoints
from magicid.recipe._early_stops import EARLY_STOPS
from magicid.schema import MetricRow


def by_step(rows: Sequence[MetricRow]) -> dict[int, list[MetricRow]]:
    """Return the points of one method's curve: for each step in order, everyone's last adapter up to that step.

    People train for different numbers of steps, and points of different people would not be comparable. A step before
    someone's first adapter therefore has no point.
    """
    people = [results.group_rows(own, ["step"]) for own in results.group_rows(rows, ["identity_id"]).values()]
    return {
        step: [row for own in people for row in own[max(key for key in own if key <= (step,))]]
        for step in sorted({row.step for row in rows})
        if all(min(own) <= (step,) for own in people)
    }


def steps_text(rows: Sequence[MetricRow]) -> str:
    """Return the adapters' steps for a table, such as "200" or "125 to 200", or a dash if they are untrained."""
    first = min(row.step for row in rows)
    last = max(row.step for row in rows)
    return f"{first} to {last}" if first != last else str(last or "–")


def seeds_after_a_stop(rows: Sequence[MetricRow]) -> set[int]:
    """Return the seeds of one run's clips that an early stop skipped for someone. Summaries omit them for everyone.

    A person stops because their first clips are good, so the mean of whichever clips each person has is too high. Only
    the clips before the first stop were measured regardless of their results.
    """
    trained = [row for row in without_checkpoints(rows) if row.method in ("sft", "hpo")]
    seeds = sorted({row.seed for row in trained})
    own_seeds = [{row.seed for row in own} for own in results.group_rows(trained, ["identity_id", "method"]).values()]
    return next((set(seeds[count:]) for count in EARLY_STOPS if set(seeds[:count]) in own_seeds), set())
