"""A training reports its elapsed time, its steps and an estimate, even if it is the endpoint's first.

No job runs, and the clock is fake. `bench.record` reports progress as the job would, and `bench.get` returns the
person's state from the API. `SECONDS` holds each stage's planned duration. `ROUND` holds the stages and step counts of
one round of preference training (HPO), which follows supervised fine-tuning (SFT).
"""

from __future__ import annotations

import pytest

from magicid import recipe, storage
from magicid.runs.lease import Lease
from serve.enrolment import schedule
from tests.serve.enrolment_bench import CATALOG_S, Bench, ok

RECIPE = recipe.load("face-world")
SECONDS = schedule.of_recipe(RECIPE).seconds
ROUND = {"trained clips": 36, "pairs": 1, "hpo": 120, "validation clips": 12}


@pytest.fixture
def bench(tmp_path):
    bench = Bench(tmp_path)
    storage.write_bytes(bench.run.path("recipe.toml"), RECIPE.to_toml().encode())
    bench.identity = bench.enrol(bench.a)
    driver = Lease.take(bench.run, 600)
    yield bench
    driver.release()


def play(bench, totals, pace):
    """Run stages `pace` times as long as planned, and return the identity at the start and the middle of each."""
    seen = []
    for stage, total in totals.items():
        for done in (0, total // 2):
            bench.record(bench.identity, state="running", stage=stage, done=done, total=total)
            seen.append(bench.get())
            bench.clock.now += pace * SECONDS[stage] / 2
    return seen


def test_the_first_training_has_steps_and_an_estimate_from_its_first_stage(bench):
    bench.reconcile(after_s=20)
    queued = bench.get()
    assert (queued["elapsed_seconds"], queued["steps"], queued["remaining_seconds"]) == (20, None, None)
    checking, _, _, training = play(bench, {"check": 1, "sft": 60}, pace=1)
    assert (checking["step"], checking["remaining_seconds"]) == (None, round(sum(SECONDS.values())))
    assert (training["stage"], training["step"], training["steps"]) == ("sft", 30, 60)
    assert training["elapsed_seconds"] == int(20 + SECONDS["check"] + SECONDS["sft"] / 2)
    bench.lacks_gpus = True
    bench.reconcile()
    assert bench.get()["waiting_for"]["code"] == "gpu"
    assert bench.get()["estimated_finish"] is None


@pytest.mark.parametrize("pace", [0.5, 4])
def test_the_estimate_adapts_to_the_machine_and_the_progress_follows_the_time(bench, pace):
    started = bench.clock.now
    seen = play(bench, {"check": 1, "photo clips": 4, "sft": 60, **ROUND}, pace)
    duration = bench.clock.now - started
    errors = [abs(each["estimated_finish"] - bench.clock.now) / duration for each in seen]
    assert errors[0] > 0.7
    assert all(error < 0.2 for each, error in zip(seen, errors) if each["stage"] == "hpo")
    for each in seen:
        assert 0.75 * each["elapsed_seconds"] / duration - 0.03 < each["progress"] / 100
        assert each["progress"] / 100 <= (each["elapsed_seconds"] + 1) / duration


def test_a_stage_that_overruns_gets_a_new_estimate(bench):
    *_, last = play(bench, {"check": 1, "sft": 60}, pace=1)
    bench.clock.now = last["estimated_finish"] + 5
    assert bench.get()["remaining_seconds"] == 1
    bench.reconcile()
    assert bench.get()["remaining_seconds"] > last["remaining_seconds"]


def test_the_progress_advances_during_a_further_round(bench):
    first = play(bench, {"check": 1, "photo clips": 4, "sft": 60, **ROUND}, pace=1)
    second = play(bench, ROUND, pace=1)
    assert {each["hpo_round"] for each in first} == {1}
    assert {each["hpo_round"] for each in second} == {2}
    start, middle = (each["progress"] for each in second if each["stage"] == "hpo")
    assert first[-1]["progress"] < start < middle < second[-1]["progress"] < 100
    assert second[0]["estimated_finish"] == pytest.approx(bench.clock.now, abs=15)


def test_the_elapsed_time_stops_at_the_end_and_a_further_training_plans_no_sft(bench):
    (first, *_) = play(bench, {"check": 1, "photo clips": 4, "sft": 60, **ROUND}, pace=1)
    bench.finish(bench.identity)
    ready = bench.get()
    bench.reconcile(after_s=1000)
    assert bench.get()["elapsed_seconds"] == ready["elapsed_seconds"] > first["elapsed_seconds"] + CATALOG_S
    assert (ready["steps"], ready["remaining_seconds"]) == (None, None)
    assert ok(bench.a.post("/v1/identities/42/train"))["elapsed_seconds"] == 0
    bench.record(bench.identity, state="running", revision=2, stage="trained clips", done=0, total=36)
    assert 0 < bench.get()["progress"] < 15


def test_a_gpu_recipe_is_planned_at_a_gpus_speed():
    hours = sum(schedule.of_recipe(recipe.load("wan22-5b")).seconds.values()) / 3600
    assert 0.2 < hours < 2
