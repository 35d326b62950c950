"""Confidence intervals from a hierarchical bootstrap.

Clips of the same person, and of the same training run, are correlated. Each resample therefore draws people, then
training seeds within each person, then clips within each seed, all with replacement (Davison and Hinkley, Bootstrap
Methods and their Application, 1997, section 3.8). The estimate is a mean of means. All people have equal weight, and
all training seeds of one person have equal weight.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

LEVEL = 0.95
RESAMPLES = 2000
_MANY_MEMBERS = 50  # Up to this size, a group is resampled in the order of draws that the published intervals have.

Statistic = Callable[[NDArray[np.float64]], NDArray[np.float64]]
"""A function that reduces K means, such as those of K methods, to one value. It maps shape (..., K) to shape (...)."""


@dataclass(frozen=True)
class Interval:
    """A mean with its confidence interval (`low`, `high`) and the sample sizes that it is based on.

    `low` and `high` are None if there is only one clip.
    """

    mean: float
    low: float | None
    high: float | None
    clips: int
    people: int
    seeds: int  # The number of training seeds.


def hierarchical(
    values: Sequence[float] | NDArray[Any],
    people: Sequence[Any],
    seeds: Sequence[Any] | None = None,
    *,
    statistic: Statistic | None = None,
    seed: int = 0,
    resamples: int = RESAMPLES,
    level: float = LEVEL,
) -> Interval | None:
    """Return the mean of per-clip values with a bootstrap confidence interval, or None if there are no values.

    The bootstrap resamples people, then each person's training seeds, then each seed's clips. The interval consists of
    percentiles of the resampled means.

    Args:
        values: One value for each of N clips, shape (N,). To compare K methods, pass one column per method, shape (N,
            K), and a `statistic`.
        people: The person in each clip, shape (N,).
        seeds: The training seed of each clip, shape (N,). None means one training run per person.
        statistic: Function that reduces the K column means to one value, such as `difference` or `ratio`.
        seed: The random seed of the bootstrap.
    """
    array = np.asarray(values, dtype=np.float64)
    array = array[:, None] if array.ndim == 1 else array
    if not len(array):
        return None
    seeds = seeds if seeds is not None else [0] * len(array)
    clips = _by_training(array, people, seeds)
    summarise = statistic or (lambda means: means[..., 0])
    mean = float(summarise(_mean_of_means(clips)))
    low = None
    high = None
    if len(array) > 1:
        resampled = summarise(_resampled(clips, np.random.default_rng(seed), resamples, array.shape[1]))
        bounds = np.nanquantile(resampled, [(1 - level) / 2, (1 + level) / 2])
        low = float(bounds[0])
        high = float(bounds[1])
    return Interval(mean, low, high, len(array), len(clips), len(set(seeds)))


def means(values: NDArray[np.float64], people: Sequence[Any], seeds: Sequence[Any]) -> NDArray[np.float64]:
    """Return the mean of each column of `values` (clips, columns).

    All people have equal weight, and so do the training seeds of one person. `people` and `seeds` give each clip's
    person and training seed.
    """
    return _mean_of_means(_by_training(values, people, seeds))


def difference(means: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return means[..., 0] - means[..., 1], the difference between two methods' means."""
    return np.asarray(means[..., 0] - means[..., 1])


def ratio(means: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return means[..., 0] / means[..., 1], the ratio of two methods' means. Division by 0 gives NaN."""
    denominator = np.where(means[..., 1] == 0, np.nan, means[..., 1])
    return np.asarray(means[..., 0] / denominator)


def _by_training(
    values: NDArray[np.float64], people: Sequence[Any], seeds: Sequence[Any]
) -> list[list[NDArray[np.float64]]]:
    """Split `values` (clips, columns) into a nested list with one array per person and training seed.

    People and seeds are sorted, so the seeded bootstrap does not depend on the order in which they appear in the input.
    """
    rows: dict[Any, dict[Any, list[int]]] = {}
    for row, (person, training) in enumerate(zip(people, seeds, strict=True)):
        rows.setdefault(person, {}).setdefault(training, []).append(row)
    return [[values[indices] for _, indices in sorted(trainings.items())] for _, trainings in sorted(rows.items())]


def _mean_of_means(group: Any) -> NDArray[np.float64]:
    """Average over clips, then over each person's training runs, then over people."""
    parts = group if isinstance(group, np.ndarray) else [_mean_of_means(part) for part in group]
    return np.asarray(np.mean(parts, axis=0))


def _resampled(group: Any, rng: np.random.Generator, resamples: int, columns: int) -> NDArray[np.float64]:
    """Draw bootstrap resamples of a nested group of clips, and return their means, shape (resamples, columns).

    The function calls itself for each level. `group` is a list of people, a list of one person's training runs, or one
    run's values as an array (clips, columns).
    """
    if isinstance(group, np.ndarray):
        return np.asarray(group[rng.integers(0, len(group), (resamples, len(group)))].mean(1))
    total = np.zeros((resamples, columns))
    if len(group) > _MANY_MEMBERS:  # The loop below takes one call per pair of members.
        counts = rng.multinomial(len(group), np.full(len(group), 1 / len(group)), resamples)
        for part, drawn in zip(group, counts.T):
            np.add.at(total, np.repeat(np.arange(resamples), drawn), _resampled(part, rng, int(drawn.sum()), columns))
        return np.asarray(total / len(group))
    for _ in group:  # Draw as many members as the group has.
        chosen = rng.integers(0, len(group), resamples)
        for number, part in enumerate(group):
            selected = np.flatnonzero(chosen == number)
            if len(selected):
                total[selected] += _resampled(part, rng, len(selected), columns)
    return np.asarray(total / len(group))
