"""Tests the bootstrap for confidence intervals, which resamples people, then training seeds, then clips.

`hierarchical` takes each clip's value, its person and optionally its training seed.
"""

from __future__ import annotations

import numpy as np
import pytest

from magicid.evaluation.intervals import difference, hierarchical, ratio


def test_people_and_training_runs_have_equal_weight_regardless_of_clip_count() -> None:
    values = [1, 1, 1, 1, 4, 0, 2]
    people = ["a", "a", "a", "a", "a", "b", "b"]
    seeds = [0, 0, 0, 0, 1, 0, 0]
    interval = hierarchical(values, people, seeds)
    assert interval is not None
    assert interval.mean == pytest.approx(((1 + 4) / 2 + 1) / 2)
    assert (interval.clips, interval.people, interval.seeds) == (7, 2, 2)


def test_many_clips_of_few_people_give_a_wide_interval() -> None:
    rng = np.random.default_rng(0)
    people = np.repeat(np.arange(4), 100)
    values = people + rng.normal(0, 0.01, 400)  # people differ, their clips do not
    interval = hierarchical(values, people)
    unclustered = hierarchical(values, [0] * 400)
    assert interval.high - interval.low > 1  # about 4 * 1.12 / sqrt(4)
    assert unclustered.high - unclustered.low < 0.3


def test_clips_of_one_person_are_resampled_individually() -> None:
    # Means of resamples of (0, 1) are 0, 1/2, 1 with 1/4, 1/2, 1/4.
    wide, narrow = (hierarchical([0.0, 1.0], "aa", level=level) for level in (0.95, 0.4))
    assert (wide.mean, wide.low, wide.high) == (0.5, 0.0, 1.0)
    assert (narrow.low, narrow.high) == (0.5, 0.5)
    values = np.random.default_rng(0).normal(3, 2, 400)
    interval = hierarchical(values, [0] * 400)
    half = 1.96 * values.std() / 20
    assert (interval.low, interval.high) == (
        pytest.approx(interval.mean - half, abs=0.03),
        pytest.approx(interval.mean + half, abs=0.03),
    )
    assert hierarchical(values, [0] * 400) == interval
    assert hierarchical(values, [0] * 400, seed=1) != interval


def test_coverage_is_close_to_the_nominal_level() -> None:
    rng = np.random.default_rng(1)
    hits = 0
    for trial in range(120):
        person = rng.normal(0, 1, 12)
        values = np.repeat(person, 5) + rng.normal(0, 1, 60)
        interval = hierarchical(values, np.repeat(np.arange(12), 5), seed=trial, resamples=400)
        hits += interval.low <= 0 <= interval.high
    assert 0.85 <= hits / 120 <= 1


def test_paired_comparisons_cancel_variation_between_clips() -> None:
    rng = np.random.default_rng(2)
    base = rng.normal(10, 5, 200)
    paired = np.stack([base + 1, base], 1)
    gap = hierarchical(paired, np.repeat(np.arange(8), 25), statistic=difference)
    assert (gap.mean, gap.low, gap.high) == (pytest.approx(1), pytest.approx(1), pytest.approx(1))
    quotient = hierarchical(np.stack([1.3 * base, base], 1), np.repeat(np.arange(8), 25), statistic=ratio)
    assert (quotient.mean, quotient.low) == (pytest.approx(1.3), pytest.approx(1.3))


def test_the_order_of_rows_changes_nothing() -> None:
    values = [1.0, 2, 3, 4]
    people = ["b", "a", "b", "a"]
    seeds = [1, 0, 0, 0]
    first = hierarchical(values, people, seeds)
    order = [2, 1, 0, 3]
    reordered = hierarchical([values[i] for i in order], [people[i] for i in order], [seeds[i] for i in order])
    assert first == reordered


def test_fewer_than_two_values_give_no_interval() -> None:
    assert hierarchical([], []) is None
    assert hierarchical([2.0], ["a"]).low is None
    assert np.isnan(ratio(np.array([1.0, 0.0])))


def test_the_bootstrap_of_many_people_has_the_width_of_their_standard_error():
    values = np.random.default_rng(0).normal(size=500)
    found = hierarchical(values, range(500))
    # A 95% interval extends 1.96 standard errors to each side.
    assert found.high - found.low == pytest.approx(2 * 1.96 * values.std() / 500**0.5, rel=0.08)
