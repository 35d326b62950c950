"""Stops an adapter's evaluation early if its first held-out clips clearly pass every criterion.

`Evaluation.stops` lists the numbers of clips at which it may stop, and `Evaluation.clips` is the full number. A single
clip that fails face verification rules out every stop.
"""

from __future__ import annotations

from collections.abc import Sequence

from magicid.evaluation import _criteria, verified
from magicid.recipe import Evaluation
from magicid.schema import MetricRow


def clips_needed(settings: Evaluation, rows: Sequence[MetricRow], own: Sequence[MetricRow]) -> int:
    """Return the number of clips that an adapter needs before the next decision. If it has them, its evaluation ends.

    The result depends only on stored rows, so a resumed job decides the same.

    Args:
        rows: The person's held-out rows so far, with one row per method and seed.
        own: The adapter's rows among them.
    """
    share = verified.count(own, settings.same_person)
    if settings.same_person is None or (share.verified if share else 0) < len(own):
        return settings.clips  # No later stop is possible, and each further pass would load the model.
    base = [row for row in rows if row.method == "base"]
    for count in settings.stops:
        if any(row.seed >= settings.seed + count for row in own):
            continue
        if min(len(own), len(base)) < count or _criteria.passes_clearly(settings, own, base):
            return count
    return settings.clips
