"""The job store on SQLite and PostgreSQL: jobs are created once, claimed by one worker and changed atomically.

A job is one requested video. A worker claims it under a lease, and each claim raises its `fence` (a fencing token), so
that an earlier worker's writes are rejected. `store` has leases of 30 s, allows three attempts and keeps finished jobs
for 600 s. Its fake `clock` starts at 1000. By default, `make_job` queues a video of team-a's person `ADA` for the
tenant "t", and treats the same `dedupe_key` as a duplicate for 60 s. The tenant None sees the jobs of all tenants.
"""

from __future__ import annotations

import json
import math
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from serve.database import Database
from serve.records.job_limits import QueueFull, QuotaExceeded
from serve.records.job_lookup import NotFound
from serve.records.jobs import JobStore
from serve.records.queue_statistics import OpenWork
from serve.schema import (
    ATTEMPTS_EXHAUSTED,
    CANCELLED,
    COMPLETED,
    FAILED,
    IN_PROGRESS,
    QUEUED,
    Job,
    ScaledTarget,
    Target,
)
from serve.tables import jobs, outbox
from tests.serve.job_records import ADA, REQUEST, Clock, claim, make_job, open_store
from tests.serve.processes import in_processes

UNKNOWN = f"video_{'0' * 32}"


# Creation and deduplication


def test_a_job_is_read_back_as_it_was_created(store: JobStore, clock: Clock) -> None:
    job, new = store.create(
        "t", ADA, REQUEST, request_id="r1", dedupe_key="k", dedupe_s=60, webhook_url="https://example.com/hook"
    )
    expected = Job(
        id=job.id,
        tenant="t",
        request_id="r1",
        target=ADA,
        request=REQUEST,
        status=QUEUED,
        progress=0,
        attempt=1,
        fence=0,
        created_at=1000.0,
        webhook_url="https://example.com/hook",
    )
    assert (job, new) == (expected, True)
    assert store.get(job.id, "t") == store.get(job.id, None) == expected
    assert make_job(store).id != job.id


def test_an_unknown_video_and_another_tenants_video_give_the_same_error(store: JobStore) -> None:
    job = make_job(store, "t")
    calls = (
        store.get,
        store.get_with_position,
        store.cancel,
        lambda video, tenant: store.list(tenant, after=video),
    )
    for call in calls:
        with pytest.raises(NotFound) as other_owner:
            call(job.id, "other")
        with pytest.raises(NotFound) as unknown:
            call(UNKNOWN, "other")
        assert str(other_owner.value).replace(job.id, "X") == str(unknown.value).replace(UNKNOWN, "X")
        for odd in ("", "video_\0", "../../etc/passwd", "\ud800"):
            with pytest.raises(NotFound):
                call(odd, "t")
    assert store.get(job.id, "t") == job


def test_a_duplicate_request_returns_the_first_video(store: JobStore, clock: Clock) -> None:
    first = make_job(store, dedupe_key="k")
    clock.now += 59
    assert make_job(store, dedupe_key="k") == first
    assert make_job(store, "other", dedupe_key="k").id != first.id
    clock.now += 2  # 61 s after the first
    assert store.get(make_job(store, dedupe_key="k", dedupe_s=math.inf).id, "t") == first
    assert make_job(store, dedupe_key="k").id != first.id


@pytest.mark.process_timing
def test_eight_threads_with_one_key_create_one_video(database: Database) -> None:
    store = open_store(database)
    for round_ in range(5):
        start = threading.Barrier(8)

        def call(_: int, start: threading.Barrier = start, key: str = str(round_)) -> tuple[Job, bool]:
            start.wait(10)
            return store.create("t", ADA, REQUEST, request_id="r", dedupe_key=key, dedupe_s=math.inf)

        with ThreadPoolExecutor(8) as pool:
            results = list(pool.map(call, range(8)))
        assert len({job.id for job, _ in results}) == 1
        assert sorted(new for _, new in results) == [False] * 7 + [True]
    assert len(store.list(None)[0]) == 5


def _create_and_die(start: Any, index: int, url: str, folder: Path) -> None:
    store = open_store(Database(url), max_queued=20)
    start.wait(60)
    lines = []
    for call in range(5):
        job, new = store.create("t", ADA, REQUEST, request_id="r", dedupe_key=f"same {call}", dedupe_s=math.inf)
        lines.append([job.id, new])
    created = 0
    for _ in range(10):  # 5 places are taken: 15 are left for these 40 calls
        try:
            make_job(store)
            created += 1
        except QueueFull:
            pass
    (folder / str(index)).write_text(json.dumps([lines, created]))
    os._exit(0)  # Exit without cleanup: every acknowledged job must already be in the database.


@pytest.mark.slow
@pytest.mark.process_timing
def test_four_processes_create_each_video_once_and_respect_the_limit(
    database: Database, database_url: str, tmp_path: Path
) -> None:
    in_processes(4, _create_and_die, database_url, tmp_path)
    results = [json.loads((tmp_path / str(index)).read_text()) for index in range(4)]
    for call in range(5):
        assert len({lines[call][0] for lines, _ in results}) == 1
        assert sum(lines[call][1] for lines, _ in results) == 1
    assert sum(created for _, created in results) == 15
    rows, more = open_store(database).list(None, limit=100)
    assert (len(rows), more) == (20, False)
    assert {lines[call][0] for lines, _ in results for call in range(5)} <= {job.id for job in rows}


def test_too_many_open_videos_are_rejected_with_a_retry_delay(database: Database, clock: Clock) -> None:
    store = open_store(database, clock, max_queued=3)
    first = make_job(store, "a", limit=2)
    make_job(store, "a", limit=2, dedupe_key="k")
    with pytest.raises(QuotaExceeded) as quota:
        make_job(store, "a", limit=2)
    assert quota.value.retry_after_s == 30  # No video has finished yet, so the delay is one lease.
    clock.now += 1
    make_job(store, "b", limit=2)
    with pytest.raises(QueueFull):
        make_job(store, "c", limit=2)
    assert make_job(store, "a", limit=2, dedupe_key="k").tenant == "a"  # A duplicate creates no video.

    clock.now += 10
    claimed = claim(store)
    assert claimed.id == first.id
    assert store.leases.complete(first.id, claimed.fence, video_uri="u", video_sha256="s")
    make_job(store, "c", limit=2)
    clock.now += 8
    with pytest.raises(QueueFull) as full:
        make_job(store, "c", limit=2)
    assert full.value.retry_after_s == 8  # One video finished in the last 8 s.


# Claims, leases and fences


def _claim_all(start: Any, index: int, url: str, folder: Path) -> None:
    store = open_store(Database(url))
    start.wait(60)
    claimed = []
    while job := store.leases.claim(f"w{index}"):
        claimed.append((job.id, job.fence, job.worker))
    (folder / str(index)).write_text(json.dumps(claimed))


@pytest.mark.slow
@pytest.mark.process_timing
def test_four_processes_never_get_the_same_video(database: Database, database_url: str, tmp_path: Path) -> None:
    store = open_store(database)
    created = {make_job(store, f"t{number % 5}").id for number in range(40)}
    in_processes(4, _claim_all, database_url, tmp_path)
    claimed = [tuple(claim) for index in range(4) for claim in json.loads((tmp_path / str(index)).read_text())]
    assert len(claimed) == 40
    assert {job_id for job_id, _, _ in claimed} == created
    for job_id, fence, worker in claimed:
        job = store.get(job_id, None)
        assert (job.status, job.worker, job.fence) == (IN_PROGRESS, worker, fence) == (IN_PROGRESS, worker, 1)


def test_a_claim_is_held_by_heartbeats_and_ends_with_its_video(store: JobStore, clock: Clock) -> None:
    created = make_job(store)
    clock.now = 1010
    job = claim(store, "w")
    assert (
        job
        == replace(created, status=IN_PROGRESS, worker="w", fence=1, started_at=1010.0, lease_until=1040.0)
        == store.get(job.id, None)
    )
    clock.now = 1039
    assert store.leases.heartbeat("w", {job.id: (1, 40)}) == set()
    assert store.leases.heartbeat("w", {job.id: (1, 30)}) == set()
    job = store.get(job.id, None)
    assert (job.progress, job.lease_until) == (40, 1069.0)
    clock.now = 1069
    assert store.leases.reclaim() == []
    assert store.leases.complete(job.id, 1, video_uri="a/b.mp4", video_sha256="abc")
    assert store.get(job.id, None) == replace(
        job,
        status=COMPLETED,
        progress=100,
        completed_at=1069.0,
        expires_at=1669.0,
        worker=None,
        lease_until=None,
        video_uri="a/b.mp4",
        video_sha256="abc",
    )


def test_an_expired_lease_requeues_the_job_and_fences_out_its_old_worker(store: JobStore, clock: Clock) -> None:
    created = make_job(store)
    old = claim(store, "old")
    store.leases.heartbeat("old", {old.id: (1, 70)})
    clock.now += 31
    (lost,) = store.leases.reclaim()
    assert lost == replace(created, attempt=2, fence=1) == store.get(created.id, None)
    assert store.leases.reclaim() == []

    new = claim(store, "new")
    assert (new.id, new.fence, new.attempt, new.progress) == (created.id, 2, 2, 0)
    before = store.get(created.id, None)
    assert store.leases.heartbeat("old", {created.id: (1, 90)}) == {created.id}
    assert store.leases.heartbeat("old", {created.id: (2, 90)}) == {
        created.id
    }  # The fence is right, but the worker is not.
    assert not store.leases.complete(created.id, 1, video_uri="u", video_sha256="s")
    assert not store.leases.fail(created.id, 1, "boom")
    assert not store.leases.release(created.id, 1)
    assert store.get(created.id, None) == before
    assert store.leases.complete(created.id, 2, video_uri="v", video_sha256="s")
    assert not store.leases.complete(created.id, 2, video_uri="w", video_sha256="s")
    assert store.get(created.id, None).video_uri == "v"


def test_a_video_fails_after_max_attempts_lost_workers(store: JobStore, clock: Clock) -> None:
    job = make_job(store)
    for attempt in (1, 2, 3):
        assert claim(store).attempt == attempt
        clock.now += 31
        (lost,) = store.leases.reclaim()
    assert (lost.id, lost.status, lost.error_code, lost.attempt) == (job.id, FAILED, ATTEMPTS_EXHAUSTED, 3)
    assert lost.error_message == "this video was interrupted 3 times: request it again"
    assert store.leases.claim("w") is None


def test_a_released_video_is_first_in_line_again(store: JobStore) -> None:
    first = make_job(store)
    second = make_job(store)
    held = claim(store)
    store.leases.heartbeat("w", {held.id: (1, 50)})
    assert store.leases.release(held.id, held.fence)
    assert store.get(first.id, None) == replace(first, attempt=2, fence=1)
    assert [store.queue_position(job) for job in (first, second)] == [0, 1]
    assert [claim(store).id, claim(store).id] == [first.id, second.id]


# Cancellation, completion and expiry


def test_cancelling_fails_a_queued_job_and_flags_a_running_job(store: JobStore, clock: Clock) -> None:
    running = make_job(store)
    waiting = make_job(store)
    held = claim(store)
    stopped = store.cancel(waiting.id, "t")
    assert (stopped.status, stopped.error_code, stopped.completed_at) == (FAILED, CANCELLED, 1000.0)
    assert store.leases.claim("w") is None

    flagged = store.cancel(running.id, None)
    assert (flagged.status, flagged.cancel_requested) == (IN_PROGRESS, True)
    assert store.leases.heartbeat("w", {running.id: (1, 10)}) == {running.id}
    assert store.leases.fail(running.id, held.fence, "cancelled")
    ended = store.get(running.id, None)
    assert (ended.status, ended.error_code) == (FAILED, CANCELLED)
    assert store.cancel(running.id, "t") == ended


@pytest.mark.parametrize("end", ["complete", "fail", "release", "lapse"])
def test_a_flagged_video_ends_cancelled_whatever_its_worker_does(store: JobStore, clock: Clock, end: str) -> None:
    job_id = make_job(store, webhook_url="https://example.com").id
    held = claim(store)
    store.cancel(job_id, "t")
    if end == "complete":
        assert not store.leases.complete(job_id, held.fence, video_uri="u", video_sha256="s")
    elif end == "fail":
        assert store.leases.fail(job_id, held.fence, "boom")
    elif end == "release":
        assert store.leases.release(job_id, held.fence)
    else:
        clock.now += 31
        assert [job.id for job in store.leases.reclaim()] == [job_id]
    ended = store.get(job_id, None)
    assert (ended.status, ended.error_code, ended.video_uri, ended.attempt) == (FAILED, CANCELLED, None, 1)
    assert store.leases.claim("w") is None


def test_a_finished_job_cannot_be_changed(store: JobStore, clock: Clock) -> None:
    for finish in (
        lambda held: store.leases.complete(held.id, 1, video_uri="u", video_sha256="s"),
        lambda held: store.leases.fail(held.id, 1, "boom"),
    ):
        make_job(store)
        held = claim(store)
        assert finish(held)
        ended = store.get(held.id, None)
        clock.now += 100
        assert store.leases.heartbeat("w", {held.id: (1, 99)}) == {held.id}
        assert not store.leases.complete(held.id, 1, video_uri="u2", video_sha256="s2")
        assert not store.leases.fail(held.id, 1, "b")
        assert not store.leases.release(held.id, 1)
        assert (store.leases.reclaim(), store.leases.claim("w")) == ([], None)
        assert store.queue_position(ended) is None
        assert store.cancel(held.id, "t") == ended == store.get(held.id, None)


@pytest.mark.process_timing
def test_cancel_and_delete_race_with_the_worker(database: Database) -> None:
    """Whichever thread wins, the return values agree with the database and every job reaches a final state."""
    store = open_store(database)
    created = [make_job(store).id for _ in range(30)]
    outcomes: dict[str, str] = {}
    start = threading.Barrier(3)

    def work() -> None:
        start.wait(10)
        while job := store.leases.claim("w"):
            if not store.leases.heartbeat("w", {job.id: (job.fence, 50)}) and store.leases.release(job.id, 1):
                job = store.leases.claim("w")
            if job is None:
                continue
            if store.leases.complete(job.id, job.fence, video_uri="u", video_sha256="s"):
                outcomes[job.id] = COMPLETED
            else:
                store.leases.fail(job.id, job.fence, "cancelled")

    def delete(job_id: str, tenant: None) -> Job:
        job = store.get(job_id, tenant)
        store.cleanup.forget([job_id])
        return job

    def stop(call: Callable[[str, None], Job], ids: list[str], outcome: str) -> None:
        start.wait(10)
        for job_id in ids:
            if call(job_id, None).status != COMPLETED:
                outcomes[job_id] = outcome

    threads = [
        threading.Thread(target=work),
        threading.Thread(target=stop, args=(store.cancel, created[::3][::-1], CANCELLED)),
        threading.Thread(target=stop, args=(delete, created[1::3][::-1], "deleted")),
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    left = {job.id: job for job in store.list(None, limit=100)[0]}
    assert store.open_work() == OpenWork(0, 0, 0, 0.0)
    for index, job_id in enumerate(created):
        if index % 3 == 1:
            assert job_id not in left
        elif outcomes[job_id] == CANCELLED:
            assert (left[job_id].status, left[job_id].error_code) == (FAILED, CANCELLED)
        else:
            assert (left[job_id].status, outcomes[job_id]) == (COMPLETED, COMPLETED)


def test_a_finished_job_queues_one_webhook_in_the_same_transaction(store: JobStore, database: Database) -> None:
    def messages() -> list[dict[str, Any]]:
        with database.reading() as connection:
            rows = connection.execute(sa.select(outbox).order_by(outbox.c.due_at)).mappings().all()
            return [json.loads(row["body"]) for row in rows]

    job = make_job(store, webhook_url="https://example.com/hook")
    make_job(store)  # This job has no webhook.
    held = claim(store)
    store.leases.release(held.id, held.fence)
    claim(store)
    assert messages() == []
    store.leases.complete(job.id, 2, video_uri="u", video_sha256="s")
    store.leases.complete(job.id, 2, video_uri="u", video_sha256="s")
    (message,) = messages()
    event_id = message.pop("id")
    assert event_id.startswith("evt_")
    assert message == {"object": "event", "type": "video.completed", "created_at": 1000, "data": {"id": job.id}}
    store.cleanup.forget([job.id])
    assert messages() == []


def test_finished_jobs_expire_after_the_retention_time(store: JobStore, clock: Clock) -> None:
    done = make_job(store)
    waiting = make_job(store)
    store.leases.complete(claim(store).id, 1, video_uri="clips/1.mp4", video_sha256="s")
    clock.now += 600
    assert store.cleanup.expired() == []
    clock.now += 1
    over = store.cleanup.expired()
    assert [(job.id, job.video_uri) for job in over] == [(done.id, "clips/1.mp4")]
    assert store.cleanup.expired() == over  # They stay listed until `forget` is called.
    store.cleanup.forget([done.id])
    assert store.cleanup.expired() == []
    assert store.list(None) == ([waiting], False)


def test_purging_an_identity_deletes_all_its_jobs(store: JobStore, clock: Clock) -> None:
    other_owner = replace(ADA, owner="team-b")
    created = []
    for tenant, target in (("t", ADA), ("u", replace(ADA, version="v2")), ("u", other_owner)):
        created.append(make_job(store, tenant, target=target))
        clock.now += 1
    claim(store, "w")
    assert [sum(store.cleanup.discard_videos_of("ada", "team-a")) for _ in range(2)] == [2, 0]
    assert store.leases.heartbeat("w", {created[0].id: (1, 10)}) == {created[0].id}
    assert store.list(None) == ([created[2]], False)


# Lists, counts and order


def test_purging_an_identity_deletes_jobs_where_it_is_one_of_several_adapters(store: JobStore) -> None:
    style = Target("base:oil@v1", "oil", "v1", "run/oil/v1", "team-b")
    other = replace(ADA, owner="team-b")
    beside = [ScaledTarget(style, 0.5), ScaledTarget(replace(style, identity_id="ink"), 2.0), ScaledTarget(ADA, 1.0)]
    both = make_job(store, target=replace(ADA, identity_id="eve"), further=beside)
    assert both.further == store.get(both.id, None).further == tuple(beside)
    assert both.adapters == (ScaledTarget(replace(ADA, identity_id="eve"), REQUEST.lora_scale), *beside)
    foreign = make_job(store, target=style, further=[ScaledTarget(other, 1.0)])
    assert (store.cleanup.owners_of("ada"), store.cleanup.owners_of("ink"), store.cleanup.owners_of("nobody")) == (
        {"team-a", "team-b"},
        {"team-b"},
        set(),
    )
    assert sum(store.cleanup.discard_videos_of("ada", "team-a")) == 1
    assert [job.id for job in store.list(None)[0]] == [foreign.id]


@pytest.mark.parametrize(
    "options", [{"further": [ScaledTarget(replace(ADA, identity_id="oil"), 1.0)]}, {"candidates": 2}]
)
def test_an_old_replica_cannot_claim_a_video_that_needs_newer_features(
    store: JobStore, database: Database, options: dict[str, Any]
) -> None:
    """Run the first release's claim statement, because its replicas may run beside newer ones in an upgrade."""

    def claim_as_before(job: Job) -> None:
        values = {"status": IN_PROGRESS, "worker": "old", "lease_until": 2000.0, "fence": jobs.c.fence + 1}
        with database.session() as connection:
            connection.execute(sa.update(jobs).where(jobs.c.id == job.id).values(values))

    one = make_job(store)
    several = make_job(store, **options)
    claim_as_before(one)
    for _ in range(2):
        with pytest.raises(sa.exc.IntegrityError):
            claim_as_before(several)
        assert store.get(several.id, None).status == QUEUED
        held = claim(store)
        assert store.leases.heartbeat("w", {held.id: (held.fence, 50)}) == set()
        assert store.leases.release(held.id, held.fence)
    held = claim(store)
    assert (held.further, held.request) == (several.further, several.request)
    assert store.leases.complete(held.id, held.fence, video_uri="v", video_sha256="0")


def test_open_work_counts_what_is_not_finished(store: JobStore, clock: Clock) -> None:
    assert store.open_work() == OpenWork(0, 0, 0, 0.0)
    for steps in (10, 20, 30, 40):
        make_job(store, steps=steps)
        clock.now += 5
    claim(store)
    store.leases.fail(claim(store).id, 1, "boom")
    assert store.open_work() == OpenWork(queued=2, in_progress=1, queued_steps=70, oldest_s=10.0)


def test_pages_contain_every_job_once_even_with_equal_creation_times(store: JobStore, clock: Clock) -> None:
    created = []
    for number in range(11):
        created.append(make_job(store, "t"))
        make_job(store, "other")
        clock.now += number % 4 == 3  # up to four records share a time
    expected = [job.id for job in sorted(created, key=lambda job: (job.created_at, job.id))]
    for order, expected_ids in (("asc", expected), ("desc", expected[::-1])):
        seen: list[str] = []
        more = True
        after = None
        while more:
            page, more = store.list("t", limit=3, after=after, order=order)
            seen += [job.id for job in page]
            after = seen[-1]
        assert seen == expected_ids
    assert len(store.list(None, limit=100)[0]) == 22
    assert store.list("nobody") == ([], False)


def test_a_failed_video_is_a_duplicate_only_under_an_idempotency_key(store: JobStore) -> None:
    first = make_job(store, dedupe_key="k")
    store.cancel(first.id, "t")
    assert make_job(store, dedupe_key="k").id != first.id
    chosen = make_job(store, dedupe_key="mine", dedupe_s=math.inf)
    store.cancel(chosen.id, "t")
    assert make_job(store, dedupe_key="mine", dedupe_s=math.inf).id == chosen.id
