"""Freezes each kind of writer at each of its storage operations. `scenarios.py` says what happens meanwhile."""

import os
import random
import threading
import time
from contextlib import suppress
from unittest.mock import Mock

import pytest

from magicid import storage
from magicid.utils._claims import holding
from magicid.utils._threads import ThreadPool
from tests.ray_jobs.claims import scenarios
from tests.ray_jobs.claims.processes import Point, wait_until
from tests.ray_jobs.claims.scenarios import Case, NotReached, list_cases, new_trial
from tests.soak_size import sized

pytestmark = pytest.mark.process_timing
SEED, SAMPLE = 2027, 6
WEIGHTS = "pytorch_lora_weights.safetensors"
SFT_ADAPTER = f"training/ada/sft/{WEIGHTS}"
GENERATOR = "StoppableStageGroup"

# Each of these fails without the part of the rule that it is named after.
DECISIVE_CASES = {
    "the driver's lease": Case(scenarios.successor_finishes, 2, Point("driver", "remove", "training/ada/sft")),
    "a worker's lease": Case(scenarios.driver_is_replaced, 1, Point("trainer", "write_bytes", SFT_ADAPTER)),
    "the end of a stage": Case(scenarios.stage_fails, 1, Point("trainer", "write_bytes", SFT_ADAPTER)),
    "a replaced trainer": Case(scenarios.successor_finishes, 1, Point("trainer", "write_bytes", SFT_ADAPTER)),
    "a replaced actor": Case(
        scenarios.retraining_finishes, 1, Point("PhotoChecker", "write_bytes", "identities/ada/photo-1.png")
    ),
    "a replaced task": Case(
        scenarios.retraining_finishes, 1, Point("task", "write_bytes", "training/ada/revision.json")
    ),
    "creating before replacing": Case(scenarios.successor_continues, 1, Point("trainer", "creating", SFT_ADAPTER)),
    "a deletion before the write": Case(
        scenarios.person_is_deleted_and_writer_stays, 1, Point(GENERATOR, "write_bytes", "scored/ada/part-*.parquet")
    ),
    "a deletion during the write": Case(scenarios.person_is_deleted, 1, Point("trainer", "creating", SFT_ADAPTER)),
    "a deletion during a pause": Case(scenarios.person_is_deleted, 1, Point("driver", "write_bytes", "report.html")),
    "the later sweep": Case(scenarios.writer_dies_after_deletion, 1, Point("trainer", "creating", SFT_ADAPTER)),
    "a withdrawal": Case(
        scenarios.consent_is_withdrawn, 1, Point("task", "write_bytes", "adapters/ada/*/manifest.json")
    ),
    "an adapter's inputs": Case(scenarios.retraining_starts, 1, Point("trainer", "creating", SFT_ADAPTER)),
    "a checkpoint's inputs": Case(
        scenarios.retraining_starts, 1, Point("trainer", "creating", "training/ada/sft/checkpoints/sft-*.safetensors")
    ),
    "the pairs' inputs": Case(scenarios.retraining_starts, 1, Point("task", "creating", "pairs/ada.parquet")),
}


@pytest.mark.parametrize("part", DECISIVE_CASES)
def test_each_part_of_the_rule(part, tmp_path):
    # On a disk, a deletion or a retraining also removes the temporary file of a write in flight, which stops that.
    DECISIVE_CASES[part].run(tmp_path, in_bucket=True)


def test_a_deletion_that_removes_an_unfinished_counter_on_a_disk_fails_no_pass(tmp_path):
    point = Point(GENERATOR, "creating", "attempts/*/*.json")
    Case(scenarios.person_is_deleted_and_writer_stays, 2, point).run(tmp_path)


def test_only_the_lease_and_the_start_of_a_job_write_without_a_claim(tmp_path):
    with new_trial(tmp_path, revision=2) as trial:
        trial.finish_job(revision=2)
    before_the_lease = ("recipe.toml", "run.json", "driver/", ".magicid-")
    assert [point for point in trial.cluster.unclaimed if not point.path.startswith(before_the_lease)] == []


def test_a_write_that_another_thread_has_confirmed_before_the_freeze_does_not_count_as_late(tmp_path):
    with new_trial(tmp_path, 1, Point("writer", "write_bytes", "late.txt"), in_bucket=True) as trial:
        cluster = trial.cluster
        is_confirmed = threading.Event()

        def confirm_and_await_the_freeze(path):
            is_confirmed.set()
            wait_until(lambda: cluster.frozen)

        def write_in_two_threads():
            with holding(Mock(confirm_write=confirm_and_await_the_freeze)), ThreadPool(1) as pool:
                pool.submit(storage.write_bytes, trial.run.path("early.txt"), b"")
                wait_until(is_confirmed.is_set)
                storage.write_bytes(trial.run.path("late.txt"), b"")

        cluster.start("writer", write_in_two_threads)
        wait_until(lambda: cluster.seen[Point("writer", "creating", "early.txt")])
        cluster.wake()
        assert [os.path.basename(path) for path in cluster.late_changes] == ["late.txt"]


def test_a_trial_waits_for_the_thread_pools_of_a_process_that_has_ended(tmp_path):
    with new_trial(tmp_path, 1) as trial:
        driver = trial.cluster.start("driver", lambda: ThreadPool(1).submit(time.sleep, 0.3))
    (future,) = driver.outcome
    assert future.done(), "a call that outlasts its trial could start a real Ray cluster"


def run_all(cases, folder, *, in_bucket=False):
    """Run the cases, and return how many of them have reached their point."""
    reached = 0
    for case in cases:
        try:
            with suppress(NotReached):
                case.run(folder, in_bucket=in_bucket)
                reached += 1
        except Exception as error:
            error.add_note(str(case))
            raise
    return reached


def test_a_seeded_sample_of_all_moments(tmp_path):
    assert run_all(random.Random(SEED).sample(list_cases(tmp_path), SAMPLE), tmp_path) >= SAMPLE - 1


@pytest.mark.soak
@pytest.mark.parametrize("in_bucket", [False, True], ids=["disk", "bucket"])
@pytest.mark.parametrize("scenario", scenarios.SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_every_moment(scenario, in_bucket, tmp_path):
    cases = [case for case in list_cases(tmp_path, in_bucket=in_bucket) if case.scenario is scenario]
    cases = cases[:: sized(full=1, small=10)]
    assert run_all(cases, tmp_path, in_bucket=in_bucket) >= 0.9 * len(cases) > 0
