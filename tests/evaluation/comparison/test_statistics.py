"""Tests that `magicid compare` rarely finds a difference in pure noise, but finds a large one with few people.

`interval` takes each person's per-clip differences and a confidence level. `ABLATIONS` holds measured results of the
full training, which is the baseline, and of four variants that each omit one of its parts.
"""

from __future__ import annotations

import pytest
from scipy import stats

from benchmarks.comparison_power import ABLATIONS, METHODS, false_winners
from magicid.evaluation._comparison import compared, sides, statistics


def test_the_interval_is_that_of_a_t_test_on_the_peoples_means():
    found = statistics.interval([[0.1] * 12, [0.3] * 4, [0.2] * 8, [0.6] * 12], 0.99)
    assert (found.low, found.high) == pytest.approx(
        stats.ttest_1samp([0.1, 0.3, 0.2, 0.6], 0).confidence_interval(0.99)
    )
    assert statistics.interval([[0.1, 0.2]], 0.99).low is None


def test_people_who_agree_by_chance_do_not_outweigh_noisy_clips():
    assert statistics.interval([[-1.0, 1.02]] * 5, 0.95).low < 0


def test_at_most_one_comparison_in_ten_has_a_false_winner():
    assert 0.03 < false_winners(trials=400, people=5, variants=4) <= 0.1


def test_four_people_reveal_the_missing_face_loss_among_four_variants():
    comparison = compared.compare(sides.read([f"{ABLATIONS}@{method}={method}" for method in METHODS]))
    assert comparison.outcome("no_face_loss", "likeness") == "worse"
    assert {found.outcome for found in comparison.differences["no_pairs"].values()} == {"no worse", "not measured"}
    assert comparison.outcome("no_motion_guidance", "motion") == "worse"
