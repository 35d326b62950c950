"""Monthly GPU budgets: which time counts, which requests are rejected until when, and what the API reports.

A video's cost is estimated from past usage and reserved while the video is open (queued or running). Its `candidates`
are the clips that may be generated until one shows the right face. `make_job` queues `REQUEST`, by default for the
tenant "t". `client` has team-a's key.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, date, datetime

import httpx
import pytest

from serve.database import Database
from serve.records import usage
from serve.records.budget import BudgetSpent
from serve.records.jobs import JobStore
from serve.records.tenants import TenantStore
from serve.schema import GenerationResult
from tests.serve.calls import as_tenant, error_of, post
from tests.serve.endpoint import Endpoint, Server
from tests.serve.job_records import ADA, REQUEST, Clock, claim, make_job

NEW_YEARS_EVE = datetime(2029, 12, 31, 23, 59, 0, tzinfo=UTC).timestamp()


def finish(store: JobStore, gpu_seconds: float) -> None:
    """Complete the next queued video at this cost."""
    job = claim(store)
    assert store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", gpu_seconds=gpu_seconds)


def test_the_budget_counts_finished_and_open_videos_of_the_month(
    database: Database, store: JobStore, clock: Clock
) -> None:
    clock.now = NEW_YEARS_EVE
    tenants = TenantStore(database, clock)
    tenants.add("a", gpu_seconds_per_month=100)
    tenants.add("b")
    limits = {"gpu_seconds_per_month": 100.0}
    make_job(store, "a", **limits)
    finish(store, 40)
    make_job(store, "b")
    finish(store, 500)  # Another tenant's video.
    make_job(store, "a", **limits)  # This reserves an estimated 40 s.
    (budget,) = tenants.budgets(None)
    assert (budget.tenant, budget.gpu_seconds_left, budget.renewed_on) == ("a", pytest.approx(20), date(2030, 1, 1))
    with pytest.raises(BudgetSpent, match=r"60 GPU-seconds are left this month, and your open videos") as spent:
        make_job(store, "a", **limits)
    assert spent.value.retry_after_s < 60, "open videos may be cancelled or cost less than estimated"
    finish(store, 10)  # it was cheaper: 50 are left, and one takes 25
    make_job(store, "a", **limits)
    assert tenants.budgets("a")[0].gpu_seconds_left == pytest.approx(25)
    clock.now += 60
    assert tenants.budgets("a")[0].gpu_seconds_left == pytest.approx(75), "a new month; one video still waits"
    assert tenants.budgets("b") == []


def test_a_budget_smaller_than_one_video_allows_one_video_a_month(
    database: Database, store: JobStore, clock: Clock
) -> None:
    clock.now = NEW_YEARS_EVE
    make_job(store, "b")
    finish(store, 500)
    small = {"gpu_seconds_per_month": 100.0}  # Less than the mean cost of a video across tenants.
    make_job(store, "a", **small)
    with pytest.raises(BudgetSpent):
        make_job(store, "a", **small)
    finish(store, 400)
    with pytest.raises(BudgetSpent, match=r"0 of your 100 GPU-seconds .* 2030-01-01 \(UTC\)") as spent:
        make_job(store, "a", **small)
    assert spent.value.retry_after_s == 60
    clock.now += 60
    make_job(store, "a", **small)


def fits(store, videos=1, **changes):
    """Return whether a POST fits into a budget of 110 GPU-seconds, and leave the queue as it was."""
    request = replace(REQUEST, **changes)
    call = {"request_id": "trial", "dedupe_key": "trial", "dedupe_s": 0, "gpu_seconds_per_month": 110}
    try:
        first, _ = store.create("t", ADA, request, others=[request] * (videos - 1), **call)
    except BudgetSpent:
        return False
    for job_id in (*store.sibling_takes(first), first.id):
        store.cleanup.forget([job_id])
    return True


def test_the_estimate_covers_all_candidates_and_the_size_of_each_clip(store):
    make_job(store, candidates=4)
    job = claim(store)  # two clips of 4.9 s each, so 100.2 s are left
    store.leases.complete(
        job.id, job.fence, video_uri="v", video_sha256="0", made=GenerationResult(7, 2, ()), gpu_seconds=9.8
    )
    assert [fits(store, videos) for videos in (20, 21)] == [True, False]
    assert [fits(store, videos, candidates=5) for videos in (4, 5)] == [True, False]
    for size in ("steps", "frames", "height", "width"):
        assert [fits(store, videos, **{size: 2 * getattr(REQUEST, size)}) for videos in (10, 11)] == [True, False]
    assert [fits(store, steps=1000, candidates=count) for count in (1, 2)] == [True, False], "one clip may always start"

    make_job(store, candidates=8)
    assert [fits(store, videos) for videos in (12, 13)] == [True, False], "an open video reserves its candidates"
    running = claim(store)
    store.leases.heartbeat("w", {running.id: (running.fence, 50)})
    store.leases.record_gpu_time({(running.id, "t"): 0.1})
    assert [fits(store, videos) for videos in (16, 17)] == [True, False], "half of them are no longer reserved"


def test_usage_from_an_earlier_version_gives_an_estimate_per_clip(database, store, clock):
    with database.session() as connection:
        usage.add(connection, "t", clock(), videos=1, gpu_seconds=10)
    assert [fits(store, videos, candidates=2) for videos in (5, 6)] == [True, False]


def test_without_any_estimate_one_post_is_open_at_a_time(store):
    assert fits(store, 4)
    make_job(store)
    assert not fits(store)
    finish(store, 1)
    make_job(store)
    assert fits(store)


def test_gpu_time_stays_with_a_removed_tenant_when_its_name_is_reused(database, store, clock):
    tenants = TenantStore(database, clock)
    tenants.add("t")
    make_job(store)
    job = claim(store)
    tenants.remove("t")
    tenants.add("t")
    store.leases.record_gpu_time({(job.id, job.tenant): 3.0})
    (total,) = usage.read(database, date.min, date.max, None)
    assert (total.tenant[:2], total.gpu_seconds) == ("t~", 3.0)


def test_the_api_reports_the_budget_and_rejects_requests_when_it_is_spent(
    endpoint: Endpoint, server: Server, client: httpx.Client
) -> None:
    assert client.get("/v1/usage").json()["budgets"] == []
    endpoint.tenants.change("team-a", gpu_seconds_per_month=10)
    endpoint.tenants.change("team-b", gpu_seconds_per_month=20)
    post(client)
    finish(endpoint.jobs, 10)
    response = client.post("/v1/videos", json={"prompt": "a person nods"})
    assert error_of(response, 429)["code"] == "budget_spent"
    (budget,) = client.get("/v1/usage").json()["budgets"]
    assert (budget["tenant"], budget["gpu_seconds_per_month"], budget["gpu_seconds_left"]) == ("team-a", 10, 0)
    assert budget["renewed_on"] in response.json()["error"]["message"]
    wait_s = (
        datetime.fromisoformat(budget["renewed_on"]).replace(tzinfo=UTC).timestamp() - datetime.now(UTC).timestamp()
    )
    assert int(response.headers["retry-after"]) == pytest.approx(wait_s, abs=5)
    with as_tenant(server, endpoint, "root") as admin:
        assert [entry["gpu_seconds_left"] for entry in admin.get("/v1/usage").json()["budgets"]] == [0, 20]
