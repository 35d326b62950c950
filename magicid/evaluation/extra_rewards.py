"""Describes how preference training (HPO) changed a person's extra rewards, for the log and the report.

Extra rewards are the clip scores that a recipe adds in `rewards.extra`. They are compared on the held-out clips.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from magicid.schema import MetricRow


def describe_changes(rows: Sequence[MetricRow]) -> list[str]:
    """Return one line for each extra reward of the HPO clips, compared with SFT on the same prompts and seeds."""
    lines = []
    for name in sorted({name for row in rows if row.method == "hpo" for name in row.rewards}):
        sft, hpo = (
            {(row.prompt, row.seed): row.rewards[name] for row in rows if row.method == method and name in row.rewards}
            for method in ("sft", "hpo")
        )
        if matched := [(sft[key], hpo[key]) for key in hpo if key in sft]:
            before, after = np.array(matched).T
            change = f"{before.mean():.4g} before HPO, {after.mean():.4g} after"
            lines.append(f"{name} {change}; higher in {(after > before).sum()} of {len(matched)} clips")
        else:
            lines.append(f"{name} {np.mean(list(hpo.values())):.4g} after HPO; no matching SFT clip was scored")
    return lines
