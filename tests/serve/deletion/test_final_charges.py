"""A tenant is charged exactly once for all the GPU time of a person who is deleted during their training.

The job stores such a person's total time in a file (`charges`), and `bench.reconcile` bills the part that is new.
`bench.enrol` queues the person "42". `instant.start` runs the job with stubs for its two training stages, SFT and HPO,
which report 2 s each, and calls the hook in `at` during the named stage.
"""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import pytest

from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from magicid.runs import charges
from magicid.runs.directory import Run
from ray_jobs.scheduling.arrivals import Arrivals
from serve.enrolment.reconciler import FULL_PASS_S
from tests.ray_jobs import instant
from tests.serve.enrolment_bench import Bench, ok


def training_seconds(bench: Bench) -> float:
    return sum(each["training_gpu_seconds"] for each in ok(bench.root.get("/v1/usage"))["data"])


@pytest.mark.parametrize("is_by_command", [False, True], ids=["route", "command"])
def test_the_time_until_the_workers_stop_is_charged(tmp_path, is_by_command):
    bench = Bench(tmp_path)
    identity = bench.enrol(bench.a)

    def delete_during_hpo(accounts, name):
        accounts.ledger.flush()
        bench.reconcile()
        assert training_seconds(bench) == 2  # SFT
        accounts.add_training_time(name, "hpo", 70.0)
        if is_by_command:
            sweep.delete(bench.run.location, identity)
        else:
            assert ok(bench.a.delete("/v1/identities/42"))["status"] == "pending"
        accounts.forget(name)  # The driver notices the deletion while the worker is still in a step.
        accounts.add_training(name, "hpo", 1, 85.0)

    instant.start("", Path(bench.run.location), at={"hpo": delete_during_hpo})
    bench.reconcile(after_s=FULL_PASS_S)
    assert training_seconds(bench) == 2 + 85 + 2  # The stub of the training reports two further seconds.
    assert charges.pending(bench.run) == []


def test_a_total_whose_file_stays_is_not_charged_again(tmp_path):
    bench = Bench(tmp_path)
    identity = bench.enrol(bench.a)
    bench.record(identity, state="running", stage="sft", seconds={"sft": 60.0})
    ok(bench.a.delete("/v1/identities/42"))
    charges.put(bench.run, identity, 100.0)
    charges.put(bench.run, "enrolled-" + "0" * 16, 7.0)  # A restored database may not know the person.
    with patch.object(charges, "remove", side_effect=[None, StorageError("denied", "")]), pytest.raises(StorageError):
        bench.reconcile(after_s=FULL_PASS_S)
    assert training_seconds(bench) == 100
    bench.reconcile(after_s=FULL_PASS_S)
    assert (training_seconds(bench), charges.pending(bench.run)) == (100, [])


def test_the_time_until_the_driver_notices_a_deletion_is_charged_before_the_stage_ends(tmp_path):
    bench = Bench(tmp_path)
    identity = bench.enrol(bench.a)
    charged_during_hpo = []

    def delete_during_hpo(accounts, name):
        accounts.add_training_time(name, "hpo", 70.0)
        sweep.delete(bench.run.location, identity)
        drivers[0].resume_deletions()
        bench.reconcile(after_s=FULL_PASS_S)
        charged_during_hpo.append(training_seconds(bench))
        accounts.add_training(name, "hpo", 1, 85.0)

    drivers = []
    refresh = Arrivals.refresh

    def note_driver(self, *arguments, **options):
        drivers.append(self)
        return refresh(self, *arguments, **options)

    with patch.object(Arrivals, "refresh", note_driver):
        instant.start("", Path(bench.run.location), at={"hpo": delete_during_hpo})
    # A running stage is charged in whole minutes, so 60 of its 70 s count so far.
    assert charged_during_hpo == [2 + 60]
    bench.reconcile(after_s=FULL_PASS_S)
    assert training_seconds(bench) == 2 + 85 + 2


def test_removing_a_charged_total_keeps_a_later_one(tmp_path):
    run = Run(str(tmp_path))
    charges.put(run, "ada", 60.0)
    ((id_hash, seconds),) = charges.pending(run)
    charges.put(run, "ada", 85.0)
    charges.remove(run, id_hash, seconds)
    assert charges.pending(run) == [(id_hash, 85.0)]
