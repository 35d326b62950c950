"""A broken GPU does not use up an item's attempts, but an item that crashes every GPU does."""

import itertools

import pytest

from magicid._faults import EveryItemFails
from magicid.errors import GenerationError
from magicid.runs.attempts import _ON_TRIAL, Attempts
from magicid.runs.directory import Run
from ray_jobs.runtime.gpu_health import Admission, GpuHealth, GpuId
from ray_jobs.training.turns import Training, Turns
from tests.serve.test_worker_faults import Replica

GPUS = [GpuId("node", "node", str(index)) for index in range(100)]


def crashes_until_done(folder, gpus, broken):
    """Run one item as Ray would, always on the first free GPU. The last GPU has worked before."""
    attempts, health, free = Attempts(Run(str(folder)), "job", 3), GpuHealth(), GPUS[:gpus]
    health.succeeded(free[-1])
    for crashes in itertools.count():
        while (admission := health.admit(free[0], has_alternative=len(free) > 1)) is Admission.REFUSED:
            free.pop(0)
        if admission is Admission.ON_TRIAL:
            _ON_TRIAL.set()
        try:
            attempts.begin("item")
        finally:
            _ON_TRIAL.clear()
        if free[0] not in GPUS[:broken]:
            return crashes
        health.crashed(free[0], "item", "it died")


@pytest.mark.parametrize("broken", [1, 4])
def test_a_healthy_item_reaches_a_working_gpu(tmp_path, broken):
    assert crashes_until_done(tmp_path, 8, broken) == 2 * broken


@pytest.mark.parametrize(("gpus", "crashes"), [(1, 3), (2, 5), (100, 9)])
def test_an_item_that_crashes_every_gpu_fails(tmp_path, gpus, crashes):
    with pytest.raises(GenerationError, match=rf"after {crashes} tries.*fleet\.clip_limit_s"):
        crashes_until_done(tmp_path, gpus, broken=gpus)


def test_the_job_stops_if_different_items_crash_its_last_gpu():
    health = GpuHealth()
    for item in "abc":
        assert health.admit(GPUS[0], has_alternative=False) is Admission.TRUSTED
        health.crashed(GPUS[0], item, "an ECC error")
    with pytest.raises(EveryItemFails, match="an ECC error"):
        health.admit(GPUS[0], has_alternative=False)


def test_a_gpu_gets_one_trial_after_each_quarantine():
    health, gpu = GpuHealth(), GPUS[0]
    health.crashed(gpu, "a", "")
    for minutes in (10, 20, 40):
        assert health.admit(gpu, has_alternative=True) is Admission.ON_TRIAL
        health.crashed(gpu, "a", "")
        assert health.admit(gpu, has_alternative=True) is Admission.REFUSED
        assert health.quarantine_seconds(gpu) == 60 * minutes
        health.end_quarantine(gpu)
    health.succeeded(gpu)
    assert health.admit(gpu, has_alternative=True) is Admission.TRUSTED


def test_a_trainings_crashes_on_suspect_gpus_are_excused_up_to_a_limit():
    turns, attempts = Turns([Training("ada", "sft", 1)], 2), 0
    while turns.next("slot", again=True):
        turns.set_on_trial("slot", True)
        attempts += 1
    assert attempts == 2 + 6


def test_a_new_replica_leaves_a_videos_last_attempt_to_a_working_one(tmp_path):
    replica = Replica(tmp_path)
    replica.queue(seed=1)
    elsewhere = replica.jobs.leases.claim("healthy")
    job = replica.queue()
    while claimed := replica.jobs.leases.claim("broken", is_proven=False):
        replica.jobs.leases.release(claimed.id, claimed.fence, broken=True)
    assert replica.jobs.get(job.id, "t").status == "queued"
    replica.jobs.leases.fail(elsewhere.id, elsewhere.fence, "generation_failed")
    assert replica.jobs.leases.claim("broken", is_proven=False).id == job.id, "no other replica works now"
    replica.database.close()
