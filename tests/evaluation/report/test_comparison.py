"""Tests for the report's comparison of methods, and for the headline that summarises it.

The methods are the base model, the adapter after fine-tuning (SFT), and the adapter after preference training (HPO).
"""

from __future__ import annotations

import dataclasses
import re

import pytest

from magicid.evaluation.intervals import Interval
from magicid.evaluation.report import comparison
from magicid.schema import MetricRow


def _rows(name: str, method: str, values: list[float], **fields: float) -> list[MetricRow]:
    """Return one clip per face similarity in `values`, by default with a motion of 2 and a prompt score of 0.5."""
    return [
        dataclasses.replace(
            MetricRow(f"{name}/{method}/{k}", name, method, "p", k, value, 1.0, 2.0, 0.5, 8, 13, 48, 48, None), **fields
        )
        for k, value in enumerate(values)
    ]


def _verdict(rows: list[MetricRow]) -> tuple[str, list[str]]:
    """Return the report's headline and its further sentences."""
    return comparison.verdict(comparison.differences(rows), rows)


@pytest.mark.parametrize(
    ("face_change", "motion", "expected"),
    [
        (0.15, 1.88, "face similarity rose from 0.43 to 0.58; motion fell by 6%"),
        (-0.02, 3.0, "face similarity fell from 0.43 to 0.41; motion rose by 50%"),
        (0.002, 2.002, "face similarity rose from 0.430 to 0.432; motion rose by less than 1%"),
        (0.0, 2.0, "face similarity showed no clear change (0.43 to 0.43); motion showed no clear change (+0%)"),
    ],
)
def test_the_headline_gives_sizes_in_plain_words(face_change: float, motion: float, expected: str) -> None:
    sft = [0.12, 0.8, 0.3, 0.5]  # The clips differ far more than the methods, so only a paired comparison is clear.
    rows = _rows("ada", "sft", sft)
    rows += _rows("ada", "hpo", [value + face_change for value in sft], dynamic_magnitude=motion)
    assert _verdict(rows)[0] == f"From SFT to HPO for ada, {expected}."


def test_the_headline_does_not_claim_a_change_within_the_noise() -> None:
    headline, sentences = _verdict(_rows("ada", "sft", [0.2, 0.4, 0.3]) + _rows("ada", "hpo", [0.5, 0.2, 0.35]))
    assert "face similarity showed no clear change (0.30 to 0.35)" in headline
    assert sentences[0] == "Face similarity showed no clear change for 1 identity."


def test_an_early_stop_does_not_bias_the_pooled_line() -> None:
    people = {"stopped": [0.8] * 4, "continued": [0.4] * 4 + [0.1] * 8}
    rows = [row for name in people for method in comparison.METHODS for row in _rows(name, method, people[name])]
    pooled = comparison.lines(rows, {})[0]
    assert (pooled.clips, pooled.means["face_sim"].mean) == (8, pytest.approx(0.6))


def test_the_headline_uses_only_clips_that_both_methods_have() -> None:
    rows = _rows("ada", "sft", [0.2, 0.4, 0.9]) + _rows("ada", "hpo", [0.3, 0.5], prompt_score=0.4)
    headline, _ = _verdict(rows)
    assert "face similarity rose from 0.30 to 0.40" in headline
    assert headline.endswith("; prompt score fell from 0.50 to 0.40.")
    assert _verdict(_rows("ada", "sft", [0.2]))[0].startswith("HPO cannot be compared with SFT")


def _prompt_scores(**people: tuple[float, ...]) -> list[MetricRow]:
    """Return rows with each person's prompt scores of the base model, SFT and HPO."""
    return [
        row
        for name, scores in people.items()
        for method, score in zip(comparison.METHODS, scores)
        for row in _rows(name, method, [0.2, 0.4], prompt_score=score)
    ]


@pytest.mark.parametrize(
    ("ada", "bo", "ending"),
    [
        ((0.97, 0.97, 0.67), (0.9, 0.8, 0.9), ". For ada, prompt score fell from 0.97 to 0.67 between SFT and HPO."),
        (
            (0.97, 0.67, 0.67),
            (0.9, 0.9, 0.9),
            ". For ada, prompt score fell from 0.97 to 0.67 between the base model and HPO.",
        ),
        ((0.9, 0.9, 0.9), (0.6, 0.2), ". For bo, prompt score fell from 0.60 to 0.20 between the base model and SFT."),
        ((0.9, 0.9, 0.6), (0.9, 0.9, 0.8), "; prompt score fell from 0.90 to 0.70."),
        ((0.9, 0.7, 0.9), (0.9, 0.9, 0.9), "."),
    ],
)
def test_the_headline_mentions_each_clear_fall_in_prompt_score_once(ada, bo, ending) -> None:
    assert _verdict(_prompt_scores(ada=ada, bo=bo))[0].endswith(f"motion showed no clear change (+0%){ending}")


def test_the_headline_names_the_largest_falls_and_counts_the_others() -> None:
    headline, _ = _verdict(_prompt_scores(**{f"p{k}": (0.9, 0.8 - k / 10, 0.8 - k / 10) for k in range(5)}))
    assert re.findall(r"For (\w+),", headline) == ["p4", "p3", "p2"]
    assert headline.endswith("It also fell for 2 more identities.")


def test_the_headline_gives_no_percentage_without_a_baseline() -> None:
    rows = _rows("ada", "sft", [0.2, 0.4], dynamic_magnitude=0.0) + _rows("ada", "hpo", [0.3, 0.5])
    assert "motion rose from 0.00 to 2.00" in _verdict(rows)[0]
    assert "face similarity rose by 0.100; motion rose by 2.00" in comparison.verdict(comparison.differences(rows))[0]


def test_pooled_results_resample_people() -> None:
    rows = _rows("cy", "sft", [0.9])
    for name, change in (("ada", 0.1), ("bo", 0.3)):
        rows += _rows(name, "base", [0.0, 0.0]) + _rows(name, "sft", [0.2, 0.4])
        rows += _rows(name, "hpo", [0.2 + change, 0.4 + change])
    together = comparison.differences(rows)[comparison.EVERYBODY, "hpo", "face_sim"]
    assert (together.people, together.clips) == (2, 4)
    assert together.mean == pytest.approx(0.2)
    assert (together.low, together.high) == pytest.approx((0.1, 0.3))  # A resample may draw one person twice.
    headline, sentences = _verdict(rows)
    assert headline.startswith("From SFT to HPO across all identities, face similarity rose from 0.30 to 0.50; ")
    assert sentences[0] == "Face similarity rose for 2 identities. The mean change is +0.200 [+0.100, +0.300]."
    unpooled, _ = _verdict([row for row in rows if row.method != "base"])
    assert "for ada, face similarity rose from 0.30 to 0.40" in unpooled
    assert "for bo, face similarity rose from 0.30 to 0.60" in unpooled


def test_more_motion_with_more_warp_error_is_flagged_as_possible_jitter() -> None:
    def headline(warp_error: float) -> str:
        rows = _rows("ada", "sft", [0.2, 0.4], warp_error=2.0)
        return _verdict(rows + _rows("ada", "hpo", [0.2, 0.4], warp_error=warp_error, dynamic_magnitude=3.0))[0]

    assert headline(1.9).endswith("motion rose by 50%.")
    assert headline(2.5) == f"{headline(1.9)} Warp error also rose, so part of the added motion may be jitter."


def test_an_interval_that_includes_zero_is_not_significant() -> None:
    ends = ((0.1, 0.2), (-0.2, -0.1), (-0.1, 0.2), (0.0, 0.2), (None, None))
    assert [comparison.sign(Interval(0.1, *bounds, 2, 1, 1)) for bounds in ends] == [1, -1, 0, 0, 0]
    assert comparison.sign(None) == 0


def test_pooling_takes_only_identities_with_every_method() -> None:
    def row(name: str, method: str) -> MetricRow:
        return MetricRow(name + method, name, method, "p", 1, 0.5, 1.0, 2.0, 0.5, 8, 13, 48, 48, None)

    complete = [row(name, method) for name in ("a", "b") for method in ("base", "sft", "hpo")]
    assert {r.clip_id for r in comparison.pool_identities([*complete, row("c", "base")])} == {
        r.clip_id for r in complete
    }
    assert comparison.pool_identities(complete[:3]) == []
