"""The plan uses magicid's own measurements where they apply, prefers a user's, and says which speeds are measured."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from magicid import recipe as recipes
from magicid.cli import app
from magicid.operations.planning import plan
from magicid.operations.planning._budget import budget
from magicid.operations.planning.cards import CARDS
from magicid.operations.planning.measurements import with_measurements
from magicid.operations.planning.rehearsal_rows import Row

FAST = "wan-480p-fast"
H200 = "NVIDIA H200"


def planned(overrides=None, *rows, name=FAST, gpu="h200"):
    recipe = recipes.load(name, overrides or {})
    own = [Row(part, (name, recipe.content_sha256), H200, **values) for part, values in rows]
    return with_measurements(plan.plan(recipe, CARDS[gpu], share=None), own)


def stage(result, name):
    return next(each for each in result.stages if each.name == name)


def seconds(result, name):
    return stage(result, name).transformer_seconds(result.speed)


def test_the_plan_reproduces_the_measured_steps_of_wan_14b():
    uncompiled = planned({"backbone.compile": False, "memory.training_gib": 0})
    # 30 steps have a pair with new reference errors, which take two passes of 1.05 s.
    assert seconds(uncompiled, "HPO") == pytest.approx(120 * 2.31 + 30 * (10.4 + 2.1), rel=0.05)
    assert seconds(planned({"backbone.compile": False}), "SFT") == pytest.approx(1000 * 0.47, rel=0.02)
    assert uncompiled.served_videos()["fast"].transformer == pytest.approx(4 * 2.33, rel=0.01)
    assert uncompiled.copy_gb_s == 52


def test_a_compiled_speed_counts_only_where_the_job_compiles_and_then_costs_its_compilation():
    default = planned()
    uncompiled = planned({"backbone.compile": False})
    assert seconds(default, "HPO") < 0.85 * seconds(uncompiled, "HPO")
    assert budget(default, 1, 1).uses["loading"] > budget(uncompiled, 1, 1).uses["loading"]
    assert seconds(planned({"trainer.zero_stage": 3}), "HPO") > 0.95 * seconds(uncompiled, "HPO")

    evaluation = "evaluation of the adapters"
    assert seconds(default, evaluation) == seconds(uncompiled, evaluation), "twelve fast clips do not repay it"
    standard = planned({"evaluation.quality": "standard"})
    assert seconds(standard, evaluation) == pytest.approx(12 * 100 * 2.02, rel=0.05)
    assert standard.served_videos() == uncompiled.served_videos(), "the endpoint does not compile by default"


def test_a_token_group_is_planned_without_the_gain_of_compilation():
    default = planned()
    uncompiled = planned({"backbone.compile": False})
    hours = [stage(result, "HPO").wall_hours(result.speed, gpus=2) for result in (default, uncompiled)]
    assert hours[0] == pytest.approx(hours[1], rel=0.02)
    assert hours[0] < stage(default, "HPO").hours(default.speed)


@pytest.mark.parametrize(
    ("overrides", "gpu"),
    [({}, "h100"), ({"sampling.height": 240}, "h200"), ({"backbone.storage_dtype": "float8"}, "h200")],
)
def test_no_gain_is_assumed_where_nothing_was_measured(overrides, gpu):
    default, uncompiled = (planned(overrides | more, gpu=gpu) for more in ({}, {"backbone.compile": False}))
    assert not any(each.is_measured for each in default.stages)
    assert seconds(default, "SFT") == seconds(uncompiled, "SFT")


def test_a_rehearsal_replaces_only_its_own_parts():
    result = planned({}, ("sft", {"seconds": 1.0, "tflops": 100.0, "is_compiled": True}))
    assert seconds(result, "SFT") == pytest.approx(stage(result, "SFT").flops / 100e12)
    assert seconds(result, "HPO") == seconds(planned(), "HPO")
    assert result.rehearsed == ("sft",)
    assert planned({"backbone.compile": False}, ("sft", {"tflops": 900.0, "is_compiled": True})).rehearsed == ()


def test_the_command_says_which_speeds_are_measured():
    def output(*options):
        return CliRunner().invoke(app, ["plan", "--recipe", FAST, *options]).output

    assert "measured on this GPU model for: SFT, clips, HPO" in output("--gpu=h200")
    assert "shipped measurements of" in output("--gpu=h200", "--details")
    assert "measured on" not in output("--gpu=h100") + output("--gpu=h200", "--share=0.3")
    for gpu, is_measured in (("h200", True), ("h100", False)):
        printed = json.loads(output(f"--gpu={gpu}", "--json"))
        assert {each["is_measured"] for each in printed["stages"]} == {is_measured}
        assert (bool(printed["measured"]), printed["rehearsed"]) == (is_measured, [])


def test_a_job_announces_the_estimate_for_its_own_gpu():
    announced = plan.of_run(recipes.load(FAST), CARDS["h200"])
    assert "GPU-hours on the H200" in plan.sentence(announced)
    assert announced.total(1) == pytest.approx(planned().total(1))
