"""Paired t intervals over people, with one error budget for a whole comparison (weighted Bonferroni).

With five people, the bootstrap's intervals are too narrow, and a rank or permutation test cannot reach a two-sided
p-value below 1/16. Variants do not pool their variances, because a large change also differs more between people.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from scipy.special import stdtrit

from magicid.evaluation.intervals import Interval

ERROR_RATES = {"likeness": 0.05, "motion": 0.01, "jitter": 0.01, "prompt": 0.01}
"""Each measure's chance of a false winner among all variants. The sum stays below 0.1 to allow for non-normal data."""


def level(measure: str, variants: int) -> float:
    """Return the confidence level of a measure's intervals when this many variants are compared with the baseline."""
    return 1 - ERROR_RATES[measure] / variants


def standard_deviation(differences: Sequence[Sequence[float]]) -> float:
    """Estimate the standard deviation of one person's mean, given the differences of at least two people's clips.

    A few people can agree by chance, so the estimate is at least what the noise of their clips implies.
    """
    between = np.var([np.mean(own) for own in differences], ddof=1)
    within = np.mean([np.var(own, ddof=1) / len(own) if len(own) > 1 else 0.0 for own in differences])
    return float(np.sqrt(np.maximum(between, within)))


def interval(differences: Sequence[Sequence[float]], confidence: float) -> Interval:
    """Return the mean of the people's mean differences. Its bounds are None for a single person."""
    people, clips = len(differences), sum(map(len, differences))
    mean = float(np.mean([np.mean(own) for own in differences]))
    if people < 2:
        return Interval(mean, None, None, clips, people, seeds=1)
    t_quantile = stdtrit(people - 1, (1 + confidence) / 2)
    margin = float(t_quantile * standard_deviation(differences) / np.sqrt(people))
    return Interval(mean, mean - margin, mean + margin, clips, people, seeds=1)
