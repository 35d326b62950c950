"""Tests that a broken GPU uses up neither the attempts of a clip or video, nor a customer's billed training time."""

from types import SimpleNamespace

import pytest

from magicid.errors import GenerationError
from magicid.runs._referee import Referee, refereed_by
from magicid.runs.attempts import Attempts
from magicid.runs.directory import Run
from ray_jobs.training import turns as turns_module
from ray_jobs.training.turns import Training, Turns
from tests.serve.faulty_replica import Replica


def test_an_attempt_on_a_suspect_gpu_raises_the_limit(tmp_path):
    """`Referee.begin` returns how many attempts a faulty GPU may have spoiled. These are added to the limit of 1."""

    class OneSuspectGpu(Referee):
        def begin(self, key):
            return 1

    attempts = Attempts(Run(str(tmp_path)), "job", 1)
    assert attempts.begin("item") == 1
    with pytest.raises(GenerationError, match=r"after 1 tries.*fleet\.clip_limit_s"):
        attempts.begin("item")
    with refereed_by(OneSuspectGpu()):
        assert attempts.begin("item") == 2


def test_a_tenant_pays_for_each_training_step_once(monkeypatch):
    """`Turns` hands trainings to groups of workers (slots) and times them. Each of ten steps takes a second."""
    clock = SimpleNamespace(now=0.0, time=lambda: clock.now)
    monkeypatch.setattr(turns_module, "time", clock)
    turns = Turns([Training("ada", "sft", 10)], 4)
    for steps in (range(1, 8), range(6, 11)):  # The second attempt resumes from the checkpoint of step 5.
        turns.next("slot", again=True)
        for step in steps:
            clock.now += 1
            turns.report_progress("slot", step, {})
        clock.now += 900 if step < 10 else 0  # The GPU hangs, and the slot restarts.
    turns.end("slot", "ada")
    assert turns.view().ended["ada"].seconds == 10


def test_a_new_replica_leaves_a_videos_last_attempt_to_a_working_one(tmp_path):
    """Two workers claim videos of the tenant "t". A GPU is proven once it has completed a video."""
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
