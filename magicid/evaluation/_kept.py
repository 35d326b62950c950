"""Estimates the share of the base model's motion or prompt following that an adapter's held-out clips keep."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from magicid.evaluation import results
from magicid.schema import MetricRow

_STANDARD_ERRORS = 2.0


@dataclass(frozen=True)
class KeptShare:
    """An adapter's mean metric divided by the base model's. The standard error of a single clip is infinite."""

    share: float
    standard_error: float

    def is_below(self, limit: float) -> bool:
        """Return whether the share is below the limit, and the variation between clips cannot explain the loss."""
        return self.share < limit and self.share + _STANDARD_ERRORS * self.standard_error < 1

    def is_clearly_above(self, limit: float) -> bool:
        """Return whether further clips are unlikely to take the share below the limit."""
        return self.share - _STANDARD_ERRORS * self.standard_error >= limit


def kept(rows: Sequence[MetricRow], base_rows: Sequence[MetricRow], *metrics: str) -> KeptShare | None:
    """Compare clips of the same prompts and seeds in the first of `metrics` that they have, or return None."""
    for metric in metrics:
        own, base = np.reshape([values for _, _, values in results.match_clips([rows, base_rows], [metric])], (-1, 2)).T
        if (total := math.fsum(base)) > 0:
            share = math.fsum(own) / total
            spread = float(np.std(own - share * base, ddof=1)) if len(own) > 1 else math.inf
            return KeptShare(share, spread * math.sqrt(len(own)) / total)
    return None
