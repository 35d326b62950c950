"""A worker under faults: outages, missing models, a full GPU, withdrawals, and the GPU time of unfinished videos.

The sampler here computes nothing. `test_worker.py` runs the worker on a real one.

Encoding a prompt, one step and decoding each take one second of `sampler.clock`, and call a hook (`on_admit`,
`on_step`, `on_decode`). `replica.queue()` queues a two-step video of ada, which therefore costs 4 GPU seconds.
`replica.outcomes(take=n)` starts the worker on n jobs and returns how they ended, where "lost" means requeued or
deleted. The judge rates a clip's likeness to the person, and the worker generates up to `candidates` clips until one is
verified.
"""

import threading
import weakref
from types import SimpleNamespace

import pytest
import torch

from magicid import adapters, recipe
from magicid.errors import GenerationError, GpuMemoryError, StorageError
from magicid.models.backbones.people import PeopleNotFound
from magicid.models.download import hub
from magicid.people.images.photos import read_image
from magicid.people.manifests import ManifestRow
from magicid.people.privacy import permission
from magicid.videos._generation import likeness
from serve.replica import gpu_time
from serve.replica.optional_model import OptionalModel
from serve.schema import FAILED, QUEUED, Likeness
from tests.reviews import decide
from tests.serve.faulty_replica import Replica
from tests.serve.worker_bench import JudgeWithoutPhotos, until

OUTAGE = StorageError("503 Slow Down", "try again")
RECIPE = recipe.load("face-world")


@pytest.fixture
def replica(tmp_path, monkeypatch):
    replica = Replica(tmp_path)
    monkeypatch.setattr(gpu_time, "time", SimpleNamespace(perf_counter=lambda: replica.sampler.clock))
    yield replica
    replica.worker.stop()
    replica.database.close()


def raising(*errors):
    """Return a function that raises each of the errors once, and does nothing from then on."""
    left = list(errors)

    def call(*_):
        if left:
            raise left.pop(0)

    return call


def judge_of(before_rating=lambda: None, verified=True):
    return JudgeWithoutPhotos(rate=lambda *_: before_rating() or (Likeness(0.5, verified),))


# ---- GPU time ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("interruption", ["cancel", "delete", "erase", "lost lease", "broken device"])
def test_the_gpu_time_of_an_interrupted_video_is_counted(replica, interruption):
    job = replica.queue(steps=100)
    interrupt = {
        "cancel": lambda: replica.jobs.cancel(job.id, "t"),
        "delete": lambda: replica.jobs.cleanup.forget([job.id]),
        "erase": lambda: sum(replica.jobs.cleanup.discard_videos_of("ada", None)),
        "lost lease": lambda: replica.jobs.leases.reclaim(dead=["one"]),
        "broken device": raising(RuntimeError("the device is gone")),
    }[interruption]

    def in_the_third_step():
        if replica.sampler.clock == 4:
            interrupt()

    replica.sampler.on_step = in_the_third_step
    assert replica.outcomes() != ["completed"]
    replica.worker.stop()
    # The prompt and three steps are charged, unless the attempt is repeated because its GPU failed.
    assert replica.gpu_seconds() == (0 if interruption == "broken device" else 4)


def test_every_attempt_and_candidate_is_counted_once_even_if_the_database_fails(replica, monkeypatch):
    record = replica.jobs.leases.record_gpu_time
    fail_once = raising(OUTAGE)
    monkeypatch.setattr(replica.jobs.leases, "record_gpu_time", lambda seconds: fail_once() or record(seconds))
    replica.queue(candidates=2)
    replica.clips.outage = OUTAGE
    assert replica.outcomes(judge=judge_of(verified=False)) == ["storage_failed"]
    replica.clips.outage = None
    replica.lapse_leases()
    assert replica.worker.claim_next_job().result(30) == "completed"
    assert replica.gpu_seconds() == 2 * 2 * 4, "attempts x candidates x (prompt, two steps and decoding)"


@pytest.mark.process_timing
def test_gpu_time_is_saved_while_a_video_runs_so_that_a_killed_replica_loses_little(replica):
    resume = threading.Event()
    replica.sampler.on_step = lambda: replica.sampler.clock == 3 and resume.wait(30) and None
    replica.queue()
    replica.start()
    until(lambda: replica.gpu_seconds() == 2)
    resume.set()


# ---- outages -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("request_fields", [{"require_verified": True}, {"candidates": 4}])
def test_an_outage_during_the_rating_delays_a_video_that_depends_on_it(replica, request_fields):
    job = replica.queue(**request_fields)
    assert replica.outcomes(judge=judge_of(raising(OUTAGE))) == ["storage_failed"]
    assert replica.lapse_leases() == [QUEUED]
    assert replica.worker.claim_next_job().result(30) == "completed"
    assert replica.jobs.get(job.id, "t").made.verified


def test_a_plain_video_is_delivered_without_its_rating(replica):
    job = replica.queue()
    assert replica.outcomes(judge=judge_of(raising(OUTAGE))) == ["completed"]
    assert replica.jobs.get(job.id, "t").made.likeness is None


def test_a_photo_that_is_gone_is_not_an_outage(replica):
    replica.queue(require_verified=True)
    judge = judge_of(lambda: read_image(f"{replica.run}/gone.png"))
    assert replica.outcomes(judge=judge) == ["likeness_unknown"]


def test_an_outage_while_the_face_detector_is_fetched_delays_the_video(replica):
    replica.sampler.on_admit = raising(OUTAGE)
    replica.queue()
    assert replica.outcomes() == ["storage_failed"]
    assert replica.lapse_leases() == [QUEUED]


@pytest.mark.process_timing
@pytest.mark.parametrize("outage", [OUTAGE, hub.HubUnavailable("503 from the hub", "try again")])
def test_a_replica_leaves_videos_that_need_the_recogniser_to_others_until_it_is_loaded(replica, monkeypatch, outage):
    is_back = threading.Event()

    def resolve(_):
        if not is_back.is_set():
            raise outage

    monkeypatch.setattr("magicid.rewards.verification.resolve", resolve)
    monkeypatch.setattr(likeness.IdentityReward, "from_pretrained", lambda *_, **__: None)
    monkeypatch.setattr(likeness.Judge, "rate", judge_of().rate)
    judge = OptionalModel("recogniser", lambda: likeness.Judge.from_recipe(RECIPE, replica.run), retry_s=0.01)
    judge.preload()
    waiting = [replica.queue(require_verified=True), replica.queue(candidates=2)]
    replica.queue()
    assert replica.outcomes(judge=judge) == ["completed"]
    assert replica.worker.claim_next_job() is None
    assert [replica.jobs.get(job.id, "t") for job in waiting] == waiting
    is_back.set()
    until(lambda: not judge.is_retrying)
    assert [replica.worker.claim_next_job().result(30) for _ in waiting] == ["completed"] * 2


@pytest.mark.process_timing
def test_an_outage_at_the_first_steered_video_does_not_switch_steering_off(replica):
    is_back = threading.Event()

    def load():
        if not is_back.is_set():
            raise OUTAGE
        return SimpleNamespace(recogniser="auraface")

    steerer = OptionalModel("steerer", load, retry_s=0.01)
    steered = replica.queue(steering=0.3)
    replica.queue()
    assert replica.outcomes(take=2, steerer=steerer) == ["lost", "completed"]
    assert (replica.jobs.get(steered.id, "t").status, replica.worker.claim_next_job()) == (QUEUED, None)
    is_back.set()
    until(lambda: not steerer.is_retrying)
    assert replica.worker.claim_next_job().result(30) == "completed"
    assert replica.jobs.get(steered.id, "t").made.steering == "no_photos", "not `unavailable`"


# ---- GPU memory ----------------------------------------------------------------------------------------------------


class Gpu:
    """Fails while the tensor of an earlier failed attempt is alive, as a full GPU does."""

    def __init__(self, error_type):
        self.error_type = error_type
        self.failed = []

    def run(self, *, fits):
        if not fits or any(tensor() is not None for tensor in self.failed):
            activations = torch.zeros(1)
            self.failed.append(weakref.ref(activations))
            error = self.error_type("out of memory", "use a larger GPU")  # this variable creates a reference cycle
            raise error


@pytest.mark.parametrize("error_type", [torch.OutOfMemoryError, GpuMemoryError])
def test_a_prompt_that_runs_out_of_memory_is_retried_on_an_idle_gpu_and_fails_only_its_video(replica, error_type):
    gpu = Gpu(error_type)
    sampler = replica.sampler
    needs_idle_gpu = 1
    never_fits = 2
    sampler.on_admit = lambda request: gpu.run(
        fits=request.seed != never_fits and not (request.seed == needs_idle_gpu and sampler.rows)
    )
    for seed in range(4):
        replica.queue(seed=seed)
    assert replica.outcomes(take=4) == ["completed", "completed", "generation_failed", "completed"]
    assert (replica.worker.failure, len(gpu.failed)) == (None, 3)


@pytest.mark.slow
@pytest.mark.parametrize("error_type", [torch.OutOfMemoryError, GpuMemoryError])
def test_a_decode_is_retried_only_after_the_failed_attempt_is_freed(replica, error_type):
    gpu = Gpu(error_type)
    attempts = []

    def decode(seeds):
        attempts.append(seeds)
        is_alone = replica.worker._finisher.gpu_turn.locked()
        gpu.run(fits=seeds == [2] or (seeds == [0] and is_alone))

    replica.sampler.on_decode = decode
    for seed in range(3):
        replica.queue(seed=seed)
    assert replica.outcomes(take=3) == ["completed", "generation_failed", "completed"]
    assert attempts == [[0, 1, 2], [0], [0], [1], [1], [2]]


def test_a_decode_that_gives_nan_fails_only_its_video_and_an_earlier_candidate_replaces_it(replica):
    def decode(seeds):
        if 0 in seeds or 52 in replica.sampler.admitted:  # 52 is the second candidate of seed 2
            raise GenerationError("the decoder returned NaN", "use float32")

    replica.sampler.on_decode = decode
    *_, job = replica.queue(seed=0), replica.queue(seed=1), replica.queue(seed=2, candidates=3)
    assert replica.outcomes(take=3, judge=judge_of(verified=False)) == ["generation_failed", "completed", "completed"]
    made = replica.jobs.get(job.id, "t").made
    assert (made.seed, made.candidates, replica.worker.failure) == (2, 2, None)


# ---- consent -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("candidates", "error"), [(1, None), (4, None), (4, PeopleNotFound("nobody", "try again"))])
def test_a_withdrawal_stops_a_video_before_its_next_candidate_and_before_it_is_stored(replica, candidates, error):
    def withdraw():
        permission.note(replica.run, [ManifestRow("ada", ["1.png"], consent="no")], RECIPE.identities)
        return error

    replica.sampler.on_step = withdraw
    job = replica.queue(candidates=candidates)
    assert replica.outcomes(judge=judge_of(verified=False)) == ["not_consented"]
    assert (replica.jobs.get(job.id, "t").status, replica.sampler.admitted, replica.clips.kept) == (FAILED, [0], {})
    assert replica.gpu_seconds() == (3 if error else 4)


def test_a_rejection_stops_a_running_video(replica):
    replica.sampler.on_step = lambda: decide(replica.run, adapters.look_up_version(replica.run, "ada"), "rejected")
    replica.queue()
    assert (replica.outcomes(), replica.clips.kept) == (["not_approved"], {})


@pytest.mark.process_timing
def test_a_worker_whose_lease_renewal_hangs_fails_its_health_check(replica, monkeypatch):
    hangs = threading.Event()
    may_respond = threading.Event()
    replica.start(take=0)
    monkeypatch.setattr(replica.worker._claims, "renew_leases", lambda: (hangs.set(), may_respond.wait(60)))
    assert hangs.wait(60)
    replica.worker.check_health()
    monkeypatch.setattr("serve.replica.worker.STALLED_S", 0)
    with pytest.raises(TimeoutError, match="leases"):
        replica.worker.check_health()
    may_respond.set()
    replica.queue()
    assert replica.worker.claim_next_job() is None
