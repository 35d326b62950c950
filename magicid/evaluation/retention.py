"""Tabulates the share of the base model's motion and prompt following that each person's adapters keep.

The job's summary and the report show the same table. It has the rewards, which decide the training, beside the held-out
metrics, which come from other networks and therefore check them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from magicid.evaluation import results
from magicid.schema import MetricRow

TITLE = "Share of the base model's value (after SFT → after HPO)"
COLUMNS = ("motion reward", "prompt reward", "held-out motion", "held-out prompt score")
_STAGES = ("sft", "hpo")


def cells(retention: Mapping[str, float], rows: Sequence[MetricRow]) -> list[str]:
    """Return one person's cells for `COLUMNS`, such as "62% → 91%", or an empty list if nothing was measured.

    Args:
        retention: The entry of that name in the adapter's manifest.
        rows: The person's evaluation rows.
    """
    shares = [[retention.get(f"{stage}_{reward}") for stage in _STAGES] for reward in ("motion", "prompt")]
    for metric in ("dynamic_magnitude", "prompt_score"):
        shares.append([held_out_share(rows, stage, metric) for stage in _STAGES])
    if all(share is None for column in shares for share in column):
        return []
    return [" → ".join("–" if share is None else f"{share:.0%}" for share in column) for column in shares]


def held_out_share(rows: Sequence[MetricRow], method: str, metric: str) -> float | None:
    """Return a method's mean metric divided by the base model's, over the prompts and seeds that both have."""
    groups = [[row for row in rows if row.method == name] for name in (method, "base")]
    matched = [values for _, _, values in results.matched(groups, [metric])]
    own, base = (sum(values[side] for values in matched) for side in (0, 1))
    return own / base if base > 0 else None
