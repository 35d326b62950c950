"""A pilot recommends a variant only if it is shown to lose nothing that matters.

A pilot is a job that compares variants of a recipe on a few people. It recommends a better variant, or else the
cheapest that is no worse, or else the unchanged recipe, `default`.
"""

from dataclasses import replace

import pytest

from benchmarks.pilot_power import recommended_share, stored_side
from magicid import recipe
from magicid.evaluation._comparison import compared, output, page
from magicid.evaluation._comparison.sides import PersonCost, Side
from magicid.operations._pilot import recommendation
from magicid.operations._pilot.full_cost import Estimator
from magicid.operations.planning import plan
from magicid.runs.ledger import Record
from tests.evaluation.published_runs import clips_of


def side(name, hours=1.0, likeness=(0.6,) * 5, motion=1.0, **columns):
    """Build one variant's results, with two clips per person. `hours` is its cost per person.

    `likeness` has each person's face similarity, and `motion` scales the clips' motion. `columns` replace other
    metrics, such as the jitter (`warp_error`), which is otherwise 3.
    """
    rows = [
        replace(row, dynamic_magnitude=motion * row.dynamic_magnitude, **columns)
        for person, value in enumerate(likeness)
        for row in clips_of(f"p{person}", "hpo", 0, value, clips=2)
    ]
    ready = {row.identity_id for row in rows}
    return Side(name, rows, ready=ready, changes=["hpo.steps=75"], cost=PersonCost(hours, "H100-hours"))


def compare(*others):
    """Compare the variants with a default that has the default scores of `side` and costs two hours."""
    return compared.compare([side("default", 2.0), *others])


@pytest.mark.parametrize(
    ("others", "chosen"),
    [
        ([side("cheap", 1.5), side("cheapest", 1.0), side("frozen", 0.5, motion=0.8)], "cheapest"),
        ([side("cheap"), side("smoother", warp_error=2.0), side("better", 3.0, [0.7] * 5)], "better"),
        ([side("same-cost", 2.0), side("dearer", 3.0)], "default"),
        ([side("trade", likeness=[0.7] * 5, motion=0.8)], "default"),
        ([side("slower", 2.0, motion=0.95, warp_error=2.9)], "default"),
        ([replace(side("unready"), ready={"p0"})], "default"),
        ([side("alone", likeness=[0.9])], "default"),
        ([side("unmeasured", face_sim=None, face_detect_rate=None)], "default"),
    ],
)
def test_the_choice(others, chosen):
    assert recommendation.choose(compare(*others)).name == chosen


def test_a_variant_that_fails_a_person_is_not_better():
    failing = replace(side("a", likeness=[0.7] * 4), missing={"p4": "SFT has not learned the face"})
    comparison = compare(failing)
    assert comparison.outcome("a", "likeness") == "cannot tell"
    assert comparison.conclusion(failing).reason == "fails 1 more person than default"
    assert recommendation.choose(comparison).name == "default"
    assert recommendation.choose(compare(replace(failing, untried={"p4"}))).name == "a"


def test_a_half_frozen_variant_is_worse_and_gains_nothing_in_jitter():
    comparison = compared.compare([stored_side("test-captions", method) for method in ("sft_captions", "sft")])
    assert [comparison.outcome("sft", measure) for measure in ("motion", "jitter")] == ["worse", "no worse"]


def test_colours_are_compared_by_their_distance_from_the_photos():
    sides = [
        side(name, colours={"skin": [lightness, 15, 18]}, photo_colours={"skin": [[50, 15, 18]]})
        for name, lightness in (("default", 62), ("right", 50), ("dark", 30))
    ]
    assert [compared.compare(sides).outcome(name, "colours") for name in ("right", "dark")] == ["better", "worse"]


def test_the_output_and_the_page_begin_with_the_recommendation():
    comparison = compare(side("half"), side("also", 1.5), side("noisy", 0.5, [0.5, 0.5, 0.6, 0.7, 0.7]))
    advice = recommendation.advise(comparison, recommendation.choose(comparison), "half.toml", "magicid run")
    comparison = replace(comparison, advice=advice)
    html = page.render(comparison)
    for text in (output.text(comparison), html.partition("<h1>")[2]):
        start = " ".join(text.partition("Baseline")[0].split())
        assert start.startswith("Recommendation: use half")
        # A one-sided t test needs 27 people to find half a standard deviation four times out of five.
        for part in ("hpo.steps=75", "1 H100-hours, 50% less", "magicid run", "22 more people", "Before you combine"):
            assert part in start
    assert html.count('<svg class="plot') == 3 * 4


@pytest.mark.slow
def test_five_people_decide_a_variant_that_varies_like_a_shorter_sft():
    assert recommended_share("A shorter SFT") >= 0.8
    assert recommended_share("A shorter SFT", losing="likeness") <= 0.05


def test_the_full_cost_includes_shared_work_and_the_evaluation():
    default = recipe.load("wan-480p")
    planned = plan.of_run(default)
    cost = Estimator(default).per_person(default.with_overrides({"hpo.motion_guidance": 1.5}), 1)
    assert cost.amount == pytest.approx(planned.total(101) - planned.total(100))


def test_without_gpus_the_cost_scales_the_measured_hours():
    default = recipe.load("demo", {"evaluation.sft_identities": 0})
    record = Record("ada", "", seconds={"sft": 3600, "hpo": 7200, "GenerateClips": 3600})
    estimator = Estimator(default, 1, [record])
    assert estimator.per_person(default, 1).amount == pytest.approx(4)
    assert 2.7 < estimator.per_person(default.with_overrides({"hpo.steps": default.hpo.steps // 2}), 1).amount < 3.1
