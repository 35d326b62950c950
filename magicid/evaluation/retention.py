"""Tabulates the share of the base model's motion and prompt following that each person's adapters keep.

The job's summary and the report show the same table. It has the rewards, which decide the training, beside the held-out
metrics, which come from other networks and therefore check them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from magicid.evaluation._kept import kept
from magicid.schema import MetricRow

TITLE = "Share of the base model's value (after SFT → after HPO)"
COLUMNS = ("motion reward", "prompt reward", "held-out motion", "held-out prompt score")
PROMPT_METRICS = ("prompt_score", "clip_t", "siglip_t")  # The first that was measured stands for prompt following.
_STAGES = ("sft", "hpo")


def cells(retention: Mapping[str, float], rows: Sequence[MetricRow]) -> list[str]:
    """Return one person's cells for `COLUMNS`, such as "62% → 91%", or an empty list if nothing was measured.

    Args:
        retention: The entry of that name in the adapter's manifest.
        rows: The person's evaluation rows.
    """
    shares = [[retention.get(f"{stage}_{reward}") for stage in _STAGES] for reward in ("motion", "prompt")]
    for metrics in (("dynamic_magnitude",), PROMPT_METRICS):
        shares.append([held_out_share(rows, stage, *metrics) for stage in _STAGES])
    if all(share is None for column in shares for share in column):
        return []
    return [" → ".join("–" if share is None else f"{share:.0%}" for share in column) for column in shares]


def held_out_share(rows: Sequence[MetricRow], method: str, metric: str, *fallbacks: str) -> float | None:
    """Return a method's mean metric divided by the base model's, over the prompts and seeds that both have.

    If the clips lack `metric`, the first of `fallbacks` that they have is used.
    """
    own, base = ([row for row in rows if row.method == name] for name in (method, "base"))
    found = kept(own, base, metric, *fallbacks)
    return found.share if found else None
