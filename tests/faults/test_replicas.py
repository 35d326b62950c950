"""Tests that the endpoint's replicas tell a faulty GPU from a bad request by repeating the video on another GPU.

The replicas' workers share one database, in which `queue` creates a two-step video for the tenant "t". Their samplers
compute nothing, and the test decides which worker claims a video when. The outcome "lost" here means that the video
went back to the queue. `BAD_SEED` gives NaN on every GPU, and `REJECTED_SEED` an error that is clearly the request's.
"""

import random
import threading
from collections import Counter
from datetime import date
from types import SimpleNamespace

import pytest

from magicid.errors import GenerationError, GpuMemoryError
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.models.backbones.people import PeopleNotFound
from serve.records import usage
from serve.replica import gpu_time
from serve.replica.worker import Worker
from tests.serve.faulty_replica import Replica, Sampler
from tests.serve.worker_bench import FakeMetrics, until

pytestmark = pytest.mark.process_timing

BAD_SEED, REJECTED_SEED = 666, 777
ERRORS = {
    "nan": GenerationError("the video became NaN", "check the adapters"),
    "full": GpuMemoryError("the GPU ran out of memory", "use a larger one"),
    "unknown": ValueError("words that no list contains"),
    "crashing": RuntimeError("CUDA error: uncorrectable ECC error encountered"),
}


class Endpoint(Replica):
    """A worker for each kind of GPU. As in Ray Serve, a failed one restarts on the same GPU."""

    def __init__(self, folder, kinds):
        super().__init__(folder)
        self.kinds = kinds
        self.runs = Counter()
        self.may_return = threading.Event()
        self.metrics = [FakeMetrics() for _ in kinds]
        self.workers = [self.new_worker(gpu) for gpu in range(len(kinds))]

    def new_worker(self, gpu):
        def compute(seeds):
            self.runs.update((gpu, seed) for seed in seeds)
            if self.kinds[gpu] == "hanging":
                self.may_return.wait()
            if REJECTED_SEED in seeds:
                raise PeopleNotFound("nobody is in the clip", "try again")
            if error := ERRORS.get(self.kinds[gpu]) or (BAD_SEED in seeds and ERRORS["nan"]):
                raise error

        sampler = Sampler()
        sampler.on_decode = compute
        cache = SimpleNamespace(resident=set, acquire_all=lambda _: [LoraWeights({}, 1.0)], release=lambda _: None)
        cache.stats = SimpleNamespace(bytes=1)
        limit_s = 0.05 if self.kinds[gpu] == "hanging" else 0
        options = {"lease_s": 0.4, "run": self.run, "gpu_name": f"GPU {gpu}", "call_limit_s": lambda _: limit_s}
        worker = Worker(
            f"{gpu}-{self.runs.total()}", sampler, cache, self.jobs, self.clips, self.metrics[gpu], **options
        )
        worker.start()
        return worker

    def work(self, gpu):
        """Let a replica attempt one video. Return the outcome, or None if it claimed nothing."""
        ending = self.workers[gpu].claim_next_job()
        outcome = ending.result(30) if ending else None
        if self.workers[gpu].failure:
            self.workers[gpu]._stopped.set()
            self.workers[gpu] = self.new_worker(gpu)
        return outcome

    def serve(self, seeds, dice):
        jobs = [self.queue(seed=seed) for seed in seeds]
        for _ in range(100 * len(seeds)):
            if self.jobs.open_work().queued:
                self.work(dice.randrange(len(self.kinds)))
        return [self.jobs.get(job.id, "t") for job in jobs]

    def quarantined(self):
        return {gpu for gpu in range(len(self.kinds)) if self.jobs.replica_gpus.review(f"GPU {gpu}").is_quarantined}


@pytest.fixture
def endpoint_with(tmp_path, monkeypatch):
    endpoints = []
    monkeypatch.setattr("gc.collect", lambda: None)
    yield lambda *kinds: endpoints.append(Endpoint(tmp_path, kinds)) or endpoints[0]
    endpoints[0].may_return.set()
    for worker in endpoints[0].workers:
        worker.stop()
    endpoints[0].database.close()


@pytest.mark.parametrize("kind", [*ERRORS, "hanging"])
def test_a_failed_video_runs_on_another_gpu_and_the_blamed_replica_rests_while_that_one_works(endpoint_with, kind):
    endpoint = endpoint_with(kind, "healthy")
    endpoint.queue()
    assert [endpoint.work(0), endpoint.work(0), endpoint.work(1)] == ["lost", None, "completed"]
    endpoint.queue(seed=1)
    assert (endpoint.work(0), endpoint.workers[0].is_resting, endpoint.quarantined()) == (None, True, {0})
    until(lambda: endpoint.metrics[0].is_quarantined)
    endpoint.workers[1].stop()
    assert endpoint.work(0) is not None, "no other replica works"


@pytest.mark.parametrize(
    ("seed", "runs", "code"), [(BAD_SEED, 2, "generation_failed"), (REJECTED_SEED, 1, "people_not_found")]
)
def test_a_bad_video_runs_on_one_further_gpu_unless_it_was_rejected(endpoint_with, seed, runs, code):
    endpoint = endpoint_with("healthy", "healthy", "healthy")
    for gpu in range(3):
        endpoint.queue(seed=gpu)
        endpoint.work(gpu)
    (job,) = endpoint.serve([seed], random.Random(0))
    assert (job.error_code, endpoint.runs.total() - 3, endpoint.quarantined()) == (code, runs, set())


def test_a_tenant_pays_only_for_the_attempt_that_counts(endpoint_with, monkeypatch):
    endpoint = endpoint_with("nan", "healthy")
    clock = SimpleNamespace(perf_counter=lambda: sum(worker.sampler.clock for worker in endpoint.workers))
    monkeypatch.setattr(gpu_time, "time", clock)
    endpoint.queue()
    assert [endpoint.work(0), endpoint.work(1)] == ["lost", "completed"]
    (total,) = usage.read(endpoint.database, date.min, date.max, "t")
    assert (total.videos, total.gpu_seconds) == (1, 4), "the prompt, two steps and the decoding"


@pytest.mark.parametrize("seed", range(6))
def test_every_good_video_arrives_once_and_no_healthy_gpu_is_quarantined(endpoint_with, seed):
    dice = random.Random(seed)
    endpoint = endpoint_with("healthy", "healthy", *dice.choices([*ERRORS, "hanging"], k=2))
    seeds = [BAD_SEED if dice.random() < 0.15 else number for number in range(15)]
    jobs = endpoint.serve(seeds, dice)
    assert [job.status for job in jobs] == ["failed" if each == BAD_SEED else "completed" for each in seeds]
    assert len(endpoint.clips.kept) == len(seeds) - seeds.count(BAD_SEED)
    assert endpoint.quarantined() <= {2, 3}
    assert endpoint.runs.total() <= len(seeds) + 3 * seeds.count(BAD_SEED) + 10
