"""Paired t intervals over people, with one error budget for a whole comparison (weighted Bonferroni).

Each variant, such as a run with other settings, is compared with one baseline. A margin is the largest loss against
that baseline which still counts as no worse.

With five people, the bootstrap's intervals are too narrow, and a rank or permutation test cannot reach a two-sided
p-value below 1/16. Variants do not pool their variances, because a large change also differs more between people.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from scipy.special import nctdtr, nctdtrinc, stdtrit

from magicid.evaluation.intervals import Interval

ERROR_RATES = {"likeness": 0.05, "motion": 0.01, "jitter": 0.01, "prompt": 0.01, "colours": 0.01}
"""Each measure's chance of a false winner among all variants. The sum stays below 0.1 to allow for non-normal data."""
MARGIN_ERROR_RATE = 0.05
"""The chance that a variant losing exactly a margin passes. It must pass every measure, so they share no budget."""
POWER = 0.8
ENOUGH_PEOPLE = 5
MOST_ADDED_PEOPLE = 100
_CERTAIN_SHIFT = 30.0  # In standard errors. Beyond it, SciPy's noncentral t distribution can return NaN.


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
    people = len(differences)
    clips = sum(map(len, differences))
    mean = float(np.mean([np.mean(own) for own in differences]))
    if people < 2:
        return Interval(mean, None, None, clips, people, seeds=1)
    t_quantile = stdtrit(people - 1, (1 + confidence) / 2)
    margin = float(t_quantile * standard_deviation(differences) / np.sqrt(people))
    return Interval(mean, mean - margin, mean + margin, clips, people, seeds=1)


def power(distance: float, deviation: float, people: int) -> float:
    """Return the chance that a one-sided bound excludes a margin that lies `distance` from the true mean."""
    shift = min(distance / deviation * np.sqrt(people), _CERTAIN_SHIFT)
    return float(1 - nctdtr(people - 1, shift, stdtrit(people - 1, 1 - MARGIN_ERROR_RATE)))


def detectable(people: int, error_rate: float) -> float:
    """Return the distance, in standard deviations, that a one-sided t test finds with the chance `POWER`."""
    return float(nctdtrinc(people - 1, 1 - POWER, stdtrit(people - 1, 1 - error_rate)) / np.sqrt(people))


def people_needed(distance: float, deviation: float, people: int) -> int:
    """Return how many people must be added to reach `POWER`, or one more than `MOST_ADDED_PEOPLE`."""
    enough = (more for more in range(1, MOST_ADDED_PEOPLE + 1) if power(distance, deviation, people + more) >= POWER)
    return next(enough, MOST_ADDED_PEOPLE + 1)
