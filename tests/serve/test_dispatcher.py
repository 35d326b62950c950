"""The dispatcher keeps as many calls in flight as the queue needs, and its periodic tasks survive failures.

Replicas claim video jobs from the database themselves. The dispatcher triggers them with one `work()` call for each
video that should be running, and Ray Serve autoscales on the number of those calls. The aim is to empty the queue
within `drain_s` seconds, given that one video takes `job_s`.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from magicid import storage
from magicid.errors import StorageError
from serve import dispatcher
from serve.clips import clip_uri
from serve.deletion.removal import Failures, remove_queued_files
from serve.dispatcher import Dispatcher, target_concurrency
from serve.readiness import CLIPS
from serve.records.jobs import JobStore
from serve.records.queue_statistics import TenantQueue
from serve.schema import IN_PROGRESS, QUEUED, Job
from serve.settings import ServeSettings
from tests.serve.job_records import Clock, make_job, migrated_database


class Bench:
    """A dispatcher on a real database, whose `work` calls return only when the test resolves them."""

    def __init__(self, folder: Path, **settings: Any) -> None:
        self.settings = ServeSettings.model_validate(
            {"data": str(folder), "max_batch": 4, "max_replicas": 3, **settings}
        )
        self.clock = Clock()
        database = migrated_database(self.settings.database_url)
        self.jobs = JobStore(database, lease_s=30, max_attempts=3, retention_s=600, max_queued=1000, clock=self.clock)
        self.calls: list[asyncio.Future[None]] = []
        self.recorded_queues: list[list[TenantQueue]] = []
        self.delivered = 0
        self.alive: set[str] = set()
        self.failures: set[str] = set()
        self.dispatcher = Dispatcher(
            self.settings,
            self.jobs,
            self.call,
            self.deliver,
            lambda: self.failures,
            lambda current: self.recorded_queues.append(list(current)),
            lambda worker: worker in self.alive,
        )

    async def call(self) -> None:
        self.calls.append(asyncio.get_running_loop().create_future())
        await self.calls[-1]

    def deliver(self) -> None:
        self.delivered += 1
        raise RuntimeError("the webhooks' part is broken")

    def clip(self, job: Job) -> str:
        return storage.join(self.settings.clips_location, str(job.video_uri))


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


@pytest.mark.parametrize(
    ("open_jobs", "job_s", "expected"),
    [
        (0, 10.0, 0),
        (3, 0.0, 3),  # The duration is unknown, so one replica runs.
        (9, 0.0, 4),
        (9, 1.0, 4),  # One replica finishes 9 s of work within a minute.
        (25, 10.0, 8),  # 250 s of work in batches of four needs two replicas to finish in 60 s.
        (1000, 60.0, 12),  # Limited by max_replicas.
        (5, 1000.0, 5),  # Limited by the number of videos.
    ],
)
def test_concurrency_follows_the_time_to_drain_the_queue(open_jobs: int, job_s: float, expected: int) -> None:
    settings = ServeSettings(max_batch=4, max_replicas=3, drain_s=60)
    assert target_concurrency(open_jobs, job_s, settings) == expected


@pytest.mark.process_timing
def test_the_calls_in_flight_match_the_target_concurrency(bench: Bench) -> None:
    async def scenario() -> None:
        await bench.dispatcher.dispatch()
        assert bench.calls == []
        for _ in range(3):
            make_job(bench.jobs)
        for _ in range(2):  # a second round adds nothing
            await bench.dispatcher.dispatch()
            await asyncio.sleep(0)
            assert len(bench.calls) == 3
        job = bench.jobs.leases.claim("w")
        bench.jobs.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0")
        bench.calls[0].set_result(None)
        bench.calls[1].set_exception(ConnectionError("the replica died"))
        await asyncio.sleep(0)
        await bench.dispatcher.dispatch()
        await asyncio.sleep(0)
        assert len(bench.calls) == 4, "two videos are open and one call is in flight"
        for call in bench.calls[2:]:
            call.set_result(None)
        while bench.jobs.leases.claim("w"):
            continue
        await asyncio.sleep(0)
        await bench.dispatcher.dispatch()
        await asyncio.sleep(0)
        assert len(bench.calls) == 4, "videos whose clips are being stored need no call"
        for task in bench.dispatcher.in_flight:
            task.cancel()

    asyncio.run(scenario())


@pytest.mark.process_timing
def test_a_restarted_dispatcher_scales_up_at_once(tmp_path: Path) -> None:
    bench = Bench(tmp_path, max_batch=1, max_replicas=8, drain_s=600)
    for _ in range(100):
        make_job(bench.jobs)
    bench.dispatcher.update_job_duration()
    assert bench.dispatcher.job_s == 0
    first = bench.jobs.leases.claim("w")
    bench.clock.now += 30
    bench.dispatcher.update_job_duration()
    assert bench.dispatcher.job_s == 30, "before any video ends, the elapsed time is the estimate"
    bench.clock.now += 30
    bench.jobs.leases.complete(first.id, first.fence, video_uri="v", video_sha256="0")

    async def scenario() -> None:
        again = Dispatcher(bench.settings, bench.jobs, bench.call, bench.deliver)
        again.update_job_duration()
        await again.dispatch()
        await asyncio.sleep(0)
        assert len(bench.calls) == 8, "99 videos of a minute each, to be done within ten"
        for call in again.in_flight:
            call.cancel()

    asyncio.run(scenario())


@pytest.mark.process_timing
def test_dispatching_pauses_while_clips_cannot_be_stored(bench: Bench) -> None:
    make_job(bench.jobs)

    async def scenario() -> None:
        for bench.failures, calls in (({CLIPS}, 0), (set(), 1)):
            bench.dispatcher.check_readiness()
            await bench.dispatcher.dispatch()
            await asyncio.sleep(0)
            assert len(bench.calls) == calls
        for call in bench.dispatcher.in_flight:
            call.cancel()

    asyncio.run(scenario())


def test_a_lost_workers_video_is_queued_again(bench: Bench) -> None:
    job = make_job(bench.jobs)
    bench.jobs.leases.claim("w")
    bench.dispatcher.reclaim()
    assert bench.jobs.get(job.id, None).status == IN_PROGRESS
    bench.clock.now += 31
    bench.dispatcher.reclaim()
    again = bench.jobs.get(job.id, None)
    assert (again.status, again.attempt) == (QUEUED, 2)


def test_an_idle_worker_that_claims_a_video_and_dies_between_two_checks_is_noticed(bench: Bench) -> None:
    bench.alive = {"worker"}
    job = make_job(bench.jobs)
    claimed = bench.jobs.leases.claim("worker")
    bench.dispatcher.reclaim()
    assert bench.jobs.leases.release(job.id, claimed.fence)
    bench.dispatcher.reclaim()
    assert bench.jobs.leases.claim("worker").id == job.id
    bench.alive = set()
    bench.dispatcher.reclaim()
    assert bench.jobs.get(job.id, None).status == QUEUED


@pytest.mark.process_timing
def test_a_dead_workers_videos_are_queued_before_their_leases_lapse(bench: Bench) -> None:
    jobs = [make_job(bench.jobs) for _ in range(4)]
    held = {worker: bench.jobs.leases.claim(worker) for worker in ("here", "other", "elsewhere")}
    bench.alive = {"here", "other"}
    bench.dispatcher.reclaim()
    assert [bench.jobs.get(job.id, None).status for job in jobs] == [IN_PROGRESS] * 3 + [QUEUED]
    bench.alive = {"other"}

    async def scenario() -> None:
        await bench.dispatcher.dispatch()
        await asyncio.sleep(0)
        bench.calls[0].set_exception(ConnectionError("the replica died"))
        await asyncio.sleep(0)
        await bench.dispatcher.dispatch()
        for task in bench.dispatcher.in_flight:
            task.cancel()

    asyncio.run(scenario())
    current = {worker: bench.jobs.get(job.id, None) for worker, job in held.items()}
    assert {worker: job.status for worker, job in current.items()} == {
        "here": QUEUED,
        "other": IN_PROGRESS,
        "elsewhere": IN_PROGRESS,  # It was never seen alive, so only its lease counts.
    }
    assert current["here"].attempt == 2
    late = held["here"]
    assert not bench.jobs.leases.complete(late.id, late.fence, video_uri="v", video_sha256="0"), "the job was requeued"
    again = bench.jobs.leases.claim("other")
    assert again.id == late.id
    assert not bench.jobs.leases.complete(late.id, late.fence, video_uri="v", video_sha256="0"), (
        "another worker holds the job"
    )
    assert bench.jobs.leases.complete(again.id, again.fence, video_uri="v", video_sha256="0")


def test_an_expired_videos_file_stays_queued_until_it_is_removed(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    done = []
    for number in range(2):
        make_job(bench.jobs)
        job = bench.jobs.leases.claim("w")
        uri = f"{number}/{job.id}.mp4"
        storage.write_bytes(storage.join(bench.settings.clips_location, uri), b"clip")
        bench.jobs.leases.complete(job.id, job.fence, video_uri=uri, video_sha256="0")
        done.append(bench.jobs.get(job.id, None))
    bench.dispatcher.expire()
    assert all(storage.exists(bench.clip(job)) for job in done)
    bench.clock.now += 601
    remove = storage.remove

    def fail_for_first_clip(location: str) -> None:
        if location == bench.clip(done[0]):
            raise StorageError("the bucket is unavailable", "wait")
        remove(location)

    monkeypatch.setattr(storage, "remove", fail_for_first_clip)
    bench.dispatcher.expire()
    assert bench.jobs.list(None) == ([], False)
    assert [storage.exists(bench.clip(job)) for job in done] == [True, False]
    monkeypatch.setattr(storage, "remove", remove)
    assert remove_queued_files(bench.settings, bench.jobs, Failures())
    assert not storage.exists(bench.clip(done[0]))


def test_clips_left_by_a_dead_worker_are_removed_when_the_video_expires(bench: Bench) -> None:
    job = make_job(bench.jobs)
    folder = Path(bench.settings.clips_location, job.id[-2:])
    folder.mkdir(parents=True)
    bench.jobs.leases.claim("w")
    for name in (f"{job.id}-1.mp4", f".{job.id}-1.mp4.01234567.partial", f"{job.id}0-1.mp4"):
        (folder / name).write_bytes(b"clip")  # the worker died here
    bench.clock.now += 31
    bench.dispatcher.reclaim()
    again = bench.jobs.leases.claim("w")
    uri = clip_uri(job.id, again.fence)
    storage.write_bytes(storage.join(bench.settings.clips_location, uri), b"clip")
    bench.jobs.leases.complete(job.id, again.fence, video_uri=uri, video_sha256="0")
    bench.clock.now += 601
    bench.dispatcher.expire()
    assert [path.name for path in folder.iterdir()] == [f"{job.id}0-1.mp4"], "another job's clip stays"


async def _until(condition: Callable[[], Any]) -> None:
    end = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < end
        await asyncio.sleep(0.01)


@pytest.mark.process_timing
def test_a_failing_periodic_task_does_not_stop_the_others(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "MAINTENANCE_S", 0.02)
    lost = make_job(bench.jobs, "a")
    bench.jobs.leases.claim("w")
    waiting = make_job(bench.jobs, "b")

    async def scenario() -> None:
        task = asyncio.ensure_future(bench.dispatcher.run())
        await _until(lambda: bench.delivered > 3 and bench.recorded_queues)
        assert bench.recorded_queues[0] == [TenantQueue("b", 1, 0.0)]
        bench.clock.now += 31
        await _until(lambda: bench.jobs.get(lost.id, None).status == QUEUED)
        await _until(lambda: len(bench.recorded_queues[-1]) == 2)
        assert bench.recorded_queues[-1] == [TenantQueue("a", 1, 31.0), TenantQueue("b", 1, 31.0)]
        await _until(lambda: len(bench.calls) == 2)
        assert not task.done()
        await _cancelled(task)

    asyncio.run(scenario())
    assert bench.jobs.get(waiting.id, None).status == QUEUED


async def _cancelled(task: Awaitable[None]) -> None:
    assert isinstance(task, asyncio.Task)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.process_timing
def test_deletions_and_the_reconciler_do_not_wait_for_each_other(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    both_running = threading.Barrier(3, timeout=20)
    subject = Dispatcher(
        bench.settings,
        bench.jobs,
        bench.call,
        lambda: None,
        reconcile_enrolments=both_running.wait,
        resume_deletions=both_running.wait,
    )

    async def run() -> None:
        task = asyncio.create_task(subject.run())
        await asyncio.to_thread(both_running.wait)
        task.cancel()

    asyncio.run(run())
    assert not both_running.broken


def test_a_wait_for_moderation_does_not_count_as_run_time(store: JobStore, clock: Clock) -> None:
    make_job(store)
    job = store.leases.claim("w")
    clock.now += 630
    assert store.mean_duration_s() == 630
    store.leases.record_moderation_wait(job.id, job.fence, 600)
    assert store.mean_duration_s() == 30
    assert store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0")
    assert store.mean_duration_s() == 30
