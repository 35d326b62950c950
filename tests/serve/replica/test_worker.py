"""A replica's worker with a real sampler and database: claims, leases, fences, outcomes and failures.

`bench` has a running worker with a tiny model, batches of up to four videos and three attempts per job. `create_job(n)`
queues a four-step video of the base model (0), "person-0" (1) or "person-1" (2). `take()` claims the next job and
returns a future of its outcome: "completed", an error code, or "lost" if the job was deleted, was requeued or went to
another worker. Each claim raises the job's fencing token, `fence`.

While `sampler.unpaused` is clear, each step waits for one of the `step_permits`. While `clips.gate` is clear, finished
clips wait before they are stored in `clips.kept`.
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from pathlib import Path

import numpy as np
import pytest
import torch
from sqlalchemy.exc import OperationalError

from magicid import adapters
from magicid.errors import StorageError
from magicid.models.backbones import load_backbone
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.videos._generation.adapter_loading import load_adapter
from magicid.videos._generation.sampler import BatchSampler
from serve.records import usage
from serve.schema import (
    ATTEMPTS_EXHAUSTED,
    CANCELLED,
    COMPLETED,
    FAILED,
    IN_PROGRESS,
    QUEUED,
    Likeness,
    ScaledTarget,
)
from tests.serve.worker_bench import (
    LEASE_S,
    Bench,
    JudgeWithoutPhotos,
    bench,
    models,
    until,
)

__all__ = ["bench", "models"]

# ---- claims --------------------------------------------------------------------------------------------------------


def test_each_claimed_video_uses_its_own_adapter(bench: Bench) -> None:
    bench.sampler.unpaused.clear()
    created = [bench.create_job(person, seed=seed) for seed, person in enumerate((0, 1, 2, 1))]
    taken = [bench.take() for _ in created]
    assert bench.worker.claim_next_job() is None, "the queue is empty"
    assert [bench.job_row(job).status for job in created] == [IN_PROGRESS] * 4
    bench.sampler.unpaused.set()
    assert [future.result(30) for future in taken] == ["completed"] * 4
    plain = BatchSampler(load_backbone(bench.recipe), max_batch=1)
    for job in created:
        record = bench.job_row(job)
        assert (record.status, record.progress, record.attempt, record.worker) == (COMPLETED, 100, 1, None)
        location = job.target.location
        lora = location and load_adapter(location, bench.backbone.base_sha256, bench.backbone.transformer)
        plain.admit(job.id, job.request, lora or None)
        (sample,) = [sample for _ in range(job.request.steps) for sample in plain.step()]
        assert sample.latents is not None
        stored = bench.clips.kept[str(record.video_uri)].astype(int)
        assert np.abs(stored - plain.decode_all([(sample.latents, job.request)])[0]).max() <= 1
    assert max(bench.metrics.batches) == (4, 3), "four videos of two people and the base in one step"
    assert bench.metrics.outcomes == ["completed"] * 4


def test_a_video_with_two_adapters_applies_and_releases_both(bench: Bench) -> None:
    bench.worker.stop()
    bench.worker = bench.new_worker("small", bench.jobs, cache_bytes=1)  # room for what one video needs
    bench.worker.start()
    style = ScaledTarget(bench.targets[2], 1.5)
    both = bench.create_job(1, [style], lora_scale=0.5)
    one = bench.create_job(1, lora_scale=0.5)
    assert [bench.take().result(30) for _ in range(2)] == ["completed"] * 2
    first, second = (bench.load(str(target.location)) for target in bench.targets[1:])
    plain = BatchSampler(load_backbone(bench.recipe), max_batch=1)
    plain.admit("both", both.request, first, second.scaled(1.5))
    (sample,) = [sample for _ in range(both.request.steps) for sample in plain.step()]
    assert sample.latents is not None
    expected = plain.decode_all([(sample.latents, both.request)])[0].astype(int)
    created, without = (bench.clips.kept[str(bench.job_row(job).video_uri)] for job in (both, one))
    assert np.abs(created - expected).max() <= 1
    assert np.abs(without - expected).max() > 1
    for target in bench.targets[1:]:
        with pytest.raises(ValueError, match="not in use"):
            bench.worker.cache.release(str(target.location))
    adapters.delete(bench.run, "person-1")
    bench.create_job(1, [style])
    assert bench.take().result(30) == "adapter_unusable", "the second one is gone"


@pytest.mark.process_timing
def test_videos_in_one_batch_share_its_gpu_time(bench: Bench) -> None:
    bench.sampler.unpaused.clear()
    for _ in range(4):
        bench.create_job()
    taken = [bench.take() for _ in range(4)]
    started = time.monotonic()
    bench.sampler.unpaused.set()
    assert [future.result(30) for future in taken] == ["completed"] * 4
    (total,) = usage.read(bench.database, date.min, date.max, "t")
    assert total.videos == 4
    decoding = total.gpu_seconds - bench.metrics.seconds
    assert 0 < decoding < time.monotonic() - started


@pytest.mark.process_timing
def test_progress_is_steps_done(bench: Bench) -> None:
    bench.sampler.unpaused.clear()
    job = bench.create_job()
    future = bench.take()
    for done in (25, 50, 75):
        bench.sampler.step_permits.release()
        until(lambda done=done: bench.job_row(job).progress == done)
    bench.clips.gate.clear()
    bench.sampler.unpaused.set()
    until(lambda: bench.job_row(job).progress == 99)
    assert bench.job_row(job).status == IN_PROGRESS, "not before its clip is stored"
    bench.clips.gate.set()
    assert future.result(30) == "completed"


@pytest.mark.process_timing
def test_leases_are_renewed_while_a_step_takes_longer_than_one(bench: Bench) -> None:
    bench.sampler.unpaused.clear()
    job = bench.create_job()
    future = bench.take()
    end = time.monotonic() + 2 * LEASE_S
    while time.monotonic() < end:
        assert bench.jobs.leases.reclaim() == []
        time.sleep(0.05)
    bench.sampler.unpaused.set()
    assert future.result(30) == "completed"
    assert bench.job_row(job).attempt == 1


def test_no_more_jobs_are_claimed_than_fit_the_batch(bench: Bench) -> None:
    bench.sampler.unpaused.clear()
    created = [bench.create_job(seed=seed) for seed in range(5)]
    taken = [bench.take() for _ in range(4)]
    assert bench.worker.claim_next_job() is None, "the rows are in use even if the callers have disconnected"
    assert (bench.job_row(created[4]).status, bench.job_row(created[4]).attempt) == (QUEUED, 1)
    bench.sampler.unpaused.set()
    assert [future.result(30) for future in taken] == ["completed"] * 4
    assert bench.take().result(30) == "completed"


@pytest.mark.process_timing
def test_the_next_video_begins_while_a_clip_is_written(bench: Bench) -> None:
    bench.sampler.max_batch = 1
    first = bench.create_job(seed=1)
    second = bench.create_job(seed=2)
    bench.clips.gate.clear()
    written = bench.take()
    written.slot_freed.result(30)
    assert not written.done()
    waits = bench.take()
    until(lambda: bench.job_row(second).progress == 99)
    assert not waits.slot_freed.done(), "no third video starts until the first clip is stored"
    assert bench.worker.claim_next_job() is None
    bench.clips.gate.set()
    assert [written.result(30), waits.result(30)] == ["completed"] * 2
    assert bench.job_row(first).status == COMPLETED


def test_the_next_video_is_denoised_and_decoded_while_a_candidate_is_rated(bench: Bench, monkeypatch) -> None:
    may_rate = threading.Event()
    decoded = []
    decode_all = bench.sampler.decode_all
    monkeypatch.setattr(bench.sampler, "decode_all", lambda clips: decoded.extend(clips) or decode_all(clips))
    bench.restart(judge=JudgeWithoutPhotos(rate=lambda *_: may_rate.wait(60) and (Likeness(0.1, False),)))
    bench.sampler.max_batch = 1
    jobs = [bench.create_job(1, seed=1, candidates=2)]
    first = bench.take()
    first.slot_freed.result(30)
    assert bench.worker.is_only_waiting(), "Ray Serve must not stop the replica as idle"
    jobs += [bench.create_job(1, seed=seed, candidates=2) for seed in (20, 30)]
    assert not bench.worker.is_only_waiting()
    second = bench.take()
    until(lambda: len(decoded) == 2)
    assert bench.worker.claim_next_job() is None, "the clips in memory are limited"
    bench.sampler.unpaused.clear()
    may_rate.set()
    until(lambda: bench.worker._arrivals.qsize() == 1 and bench.sampler.progress())
    assert bench.worker.claim_next_job() is None, "further candidates come before new videos"
    bench.worker._finisher._set_awaits_stamp(True)
    assert bench.metrics.unstamped == 0, "a video that returns for another candidate waits for no time stamp"
    bench.worker._finisher._set_awaits_stamp(False)
    bench.sampler.unpaused.set()
    assert [first.result(30), second.result(30)] == ["completed"] * 2
    assert (len(decoded), [bench.job_row(job).attempt for job in jobs]) == (4, [1, 1, 1])


def test_a_video_finds_its_adapter_after_the_run_has_moved(bench: Bench, tmp_path: Path) -> None:
    job = bench.create_job(1, [ScaledTarget(bench.targets[2], 1.0)])
    bench.run = str(Path(bench.run).rename(tmp_path / "moved"))
    bench.worker.stop()
    bench.worker = bench.new_worker("after the move", bench.jobs)
    bench.worker.start()
    assert bench.take().result(30) == "completed"
    assert bench.job_row(job).status == COMPLETED


# ---- fences --------------------------------------------------------------------------------------------------------


@pytest.mark.process_timing
def test_a_reassigned_video_is_dropped_without_changing_its_row(bench: Bench) -> None:
    bench.sampler.unpaused.clear()
    job = bench.create_job(1)
    future = bench.take()
    theirs = bench.reassign(job)
    assert future.result(30) == "lost"
    until(lambda: not bench.sampler.progress())
    record = bench.job_row(job)
    assert (record.status, record.worker, record.attempt, record.fence) == (IN_PROGRESS, "another", 2, theirs.fence)
    assert bench.clips.kept == {}


@pytest.mark.process_timing
def test_the_clip_of_a_stale_claim_is_removed(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench.worker._claims, "renew_leases", lambda: None)  # The worker notices only when it writes.
    bench.clips.gate.clear()
    job = bench.create_job()
    future = bench.take()
    until(lambda: not bench.sampler.progress())
    theirs = bench.reassign(job)
    bench.clips.gate.set()
    assert future.result(30) == "lost"
    assert bench.clips.kept == {}
    assert bench.jobs.leases.complete(job.id, theirs.fence, video_uri="theirs", video_sha256="0")
    assert bench.job_row(job).video_uri == "theirs"


@pytest.mark.process_timing
@pytest.mark.parametrize("until_written", [False, True])
def test_a_worker_can_reclaim_a_video_whose_lease_it_lost(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, until_written: bool
) -> None:
    monkeypatch.setattr(bench.worker._claims, "renew_leases", lambda: None)  # As if the process were paused.
    (bench.clips.gate if until_written else bench.sampler.unpaused).clear()
    job = bench.create_job(1)
    first = bench.take()
    until(lambda: bool(bench.sampler.progress()) != until_written)
    assert [lost.id for lost in bench.store(lambda: time.time() + 1000).leases.reclaim()] == [job.id]
    second = bench.take()
    assert first.result(30) == "lost"
    bench.clips.gate.set()
    bench.sampler.unpaused.set()
    assert second.result(30) == "completed"
    record = bench.job_row(job)
    assert (record.status, record.attempt, record.fence) == (COMPLETED, 2, 2)
    assert list(bench.clips.kept) == [f"{job.id}-2.mp4"]
    with pytest.raises(ValueError, match="not in use"):
        bench.worker.cache.release(str(job.target.location))


def test_swaps_are_counted(bench: Bench) -> None:
    for person, swaps in ((1, 1), (1, 1), (2, 2), (0, 2), (2, 2), (1, 3)):  # the base model needs no copy
        bench.create_job(person)
        assert bench.take().result(30) == "completed"
        assert bench.metrics.swaps == swaps


@pytest.mark.process_timing
def test_a_video_cancelled_while_its_adapter_is_loaded_keeps_none_in_memory(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    go = threading.Event()
    load = bench.load

    def slow(location: str) -> LoraWeights:
        assert go.wait(30)
        return load(location)

    monkeypatch.setattr(bench, "load", slow)
    job = bench.create_job(1)
    with ThreadPoolExecutor(1) as pool:
        taken = pool.submit(bench.take)
        until(lambda: bench.job_row(job).status == IN_PROGRESS)
        bench.jobs.cancel(job.id, None)
        until(lambda: bench.metrics.outcomes == [CANCELLED])
        go.set()
        assert taken.result(30).result(30) == CANCELLED
    assert bench.job_row(job).error_code == CANCELLED
    assert bench.worker.cache.resident() == {job.target.location}
    with pytest.raises(ValueError, match="not in use"):
        bench.worker.cache.release(str(job.target.location))
    assert bench.sampler.progress() == {}


def test_a_cancelled_video_stops_at_the_next_step(bench: Bench) -> None:
    bench.sampler.unpaused.clear()
    job = bench.create_job(steps=1000)
    future = bench.take()
    bench.jobs.cancel(job.id, None)
    bench.sampler.step_permits.release()
    assert future.result(30) == CANCELLED
    assert (bench.job_row(job).status, bench.job_row(job).error_code) == (FAILED, CANCELLED)
    assert bench.sampler.progress() == {}


def test_a_disconnecting_caller_does_not_cancel_the_video(bench: Bench) -> None:
    bench.sampler.unpaused.clear()
    job = bench.create_job()
    future = bench.take()
    assert not future.cancel()  # as asyncio does when the dispatcher dies
    bench.sampler.unpaused.set()
    assert future.result(30) == "completed"
    assert bench.job_row(job).status == COMPLETED


# ---- failures ------------------------------------------------------------------------------------------------------


def test_a_damaged_adapter_fails_only_its_own_video(bench: Bench) -> None:
    location = str(bench.targets[1].location)
    Path(location, adapters.WEIGHTS_NAME).write_bytes(b"broken")
    bad = bench.create_job(1)
    good = bench.create_job(2)
    outcomes = [bench.take().result(30) for _ in range(2)]
    assert outcomes == ["adapter_unusable", "completed"]
    assert (bench.job_row(bad).status, bench.job_row(bad).error_code) == (FAILED, "adapter_unusable")
    assert bench.job_row(bad).error_message is None, "the cause is withheld because it names folders"
    assert bench.job_row(good).status == COMPLETED


def test_an_adapter_load_that_runs_out_of_memory_is_retried_up_to_max_attempts(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_memory(location: str) -> LoraWeights:
        raise torch.OutOfMemoryError("the device is full")

    job = bench.create_job(1)
    with monkeypatch.context() as patch:
        patch.setattr(bench, "load", no_memory)
        for attempt in (1, 2, 3):
            assert bench.job_row(job).attempt == attempt
            assert bench.take().result(30) == "lost"
    record = bench.job_row(job)
    assert (record.status, record.error_code) == (FAILED, ATTEMPTS_EXHAUSTED)
    assert bench.worker.failure is None
    bench.create_job(1)
    assert bench.take().result(30) == "completed"


@pytest.mark.process_timing
def test_a_video_waiting_for_cache_space_is_requeued_when_its_worker_stops(bench: Bench) -> None:
    bench.sampler.unpaused.clear()
    bench.worker.stop()
    bench.worker = bench.new_worker("small", bench.jobs, cache_bytes=1)
    bench.worker.start()
    bench.create_job(1)
    held = bench.take()
    until(bench.sampler.progress)
    waiting = bench.create_job(2)
    with ThreadPoolExecutor(2) as pool:
        taken = pool.submit(bench.take)
        until(lambda: bench.job_row(waiting).status == IN_PROGRESS)
        stopped = pool.submit(bench.worker.stop)  # `stop` waits for the running step.
        try:
            assert taken.result(30).result(30) == "lost"
            assert (bench.job_row(waiting).status, bench.job_row(waiting).attempt) == (QUEUED, 2)
        finally:
            bench.sampler.unpaused.set()
        stopped.result(30)
    assert held.result(30) == "lost"


def test_a_decoding_error_fails_only_its_own_video(bench: Bench) -> None:
    bench.worker.stop()
    worker = bench.new_worker("two", bench.jobs)
    created = [bench.create_job(seed=seed) for seed in (1, 2, 3)]
    taken = [
        worker.claim_next_job() for _ in created
    ]  # Claimed before the start, they share a batch and finish in one step.
    bench.sampler.undecodable = 2
    worker.start()
    try:
        outcomes = [future.result(30) for future in taken if future is not None]
        assert outcomes == ["completed", "generation_failed", "completed"]
    finally:
        worker.stop()
    assert [bench.job_row(job).status for job in created] == [COMPLETED, FAILED, COMPLETED]
    assert bench.metrics.batches[0] == (3, 1)


def test_a_broken_sampler_requeues_its_videos_up_to_max_attempts(bench: Bench) -> None:
    job = bench.create_job()
    bench.sampler.break_with = RuntimeError("a broken device")
    for attempt in (1, 2, 3):
        worker = bench.new_worker(f"number {attempt}", bench.jobs)
        worker.start()
        future = worker.claim_next_job()
        assert future is not None
        assert future.result(30) == "lost"
        assert worker.failure is bench.sampler.break_with, "so that the replica is replaced"
        assert worker.claim_next_job() is None, "a broken worker claims no more jobs"
        worker.stop()
        bench.sampler.drop(job.id)
        record = bench.job_row(job)
        assert record.status == (FAILED if attempt == 3 else QUEUED)
    assert (record.error_code, record.attempt) == (ATTEMPTS_EXHAUSTED, 3)


@pytest.mark.process_timing
def test_a_stopped_worker_requeues_its_unfinished_videos(bench: Bench) -> None:
    bench.sampler.unpaused.clear()
    job = bench.create_job(1)
    future = bench.take()
    bench.sampler.step_permits.release()
    until(lambda: bench.job_row(job).progress == 25)
    stopping = threading.Thread(target=bench.worker.stop)
    stopping.start()
    until(bench.worker._stopping.is_set)
    bench.sampler.step_permits.release()  # Let the running step finish.
    stopping.join(30)
    assert future.result(1) == "lost"
    record = bench.job_row(job)
    assert (record.status, record.progress, record.attempt) == (QUEUED, 0, 2)
    assert bench.worker.claim_next_job() is None
    bench.sampler.drop(job.id)
    bench.sampler.unpaused.set()
    bench.worker = bench.new_worker("two", bench.jobs)
    bench.worker.start()
    assert bench.take().result(30) == "completed"
    assert bench.job_row(job).attempt == 2


@pytest.mark.process_timing
def test_a_clip_that_cannot_be_stored_is_retried(bench: Bench) -> None:
    bench.clips.outage = StorageError("the bucket is unavailable", "wait")
    job = bench.create_job(seed=1)
    other = bench.create_job(seed=2)
    assert [bench.take().result(30) for _ in range(2)] == ["storage_failed"] * 2
    assert [bench.job_row(item).status for item in (job, other)] == [IN_PROGRESS] * 2, "until the leases lapse"
    bench.clips.outage = None
    until(lambda: bench.jobs.leases.reclaim() or bench.job_row(job).status == QUEUED)
    until(lambda: bench.jobs.leases.reclaim() or bench.job_row(other).status == QUEUED)
    assert [bench.take().result(30) for _ in range(2)] == ["completed"] * 2
    assert [bench.job_row(item).attempt for item in (job, other)] == [2, 2]


@pytest.mark.process_timing
@pytest.mark.parametrize("call", ["heartbeat", "complete", "fail"])
def test_a_short_database_outage_does_not_break_the_worker(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    if call == "fail":
        Path(str(bench.targets[1].location), adapters.WEIGHTS_NAME).write_bytes(b"broken")
    with monkeypatch.context() as patch:

        def outage(*_: object, **__: object) -> None:
            raise OperationalError("select", {}, Exception("server closed the connection"))

        patch.setattr(bench.jobs.leases, call, outage)
        job = bench.create_job(1)
        outcome = bench.take().result(30)
    expected = {"heartbeat": "completed", "complete": "storage_failed", "fail": "adapter_unusable"}
    assert outcome == expected[call]
    assert bench.worker.failure is None
    if call != "heartbeat":
        until(lambda: bench.jobs.leases.reclaim() or bench.job_row(job).status == QUEUED)
        assert bench.take().result(30) == ("completed" if call == "complete" else "adapter_unusable")


@pytest.mark.process_timing
def test_a_lease_renewal_just_after_completion_does_not_report_the_video_as_lost(bench, monkeypatch):
    complete = bench.jobs.leases.complete

    def complete_and_wait_for_a_renewal(*args, **kwargs):
        is_wanted = complete(*args, **kwargs)
        time.sleep(LEASE_S)
        return is_wanted

    monkeypatch.setattr(bench.jobs.leases, "complete", complete_and_wait_for_a_renewal)
    bench.create_job(steps=2)
    assert bench.take().result(30) == "completed"
