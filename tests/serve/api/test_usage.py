"""Tests of usage accounting: when usage is counted, that it outlives videos, and who can see it."""

from __future__ import annotations

import csv
from datetime import UTC, date, datetime
from pathlib import Path

from serve.database import Database
from serve.records import usage
from serve.records.usage import TenantUsage
from tests.serve.calls import as_tenant, error_of, post
from tests.serve.endpoint import Endpoint, Server
from tests.serve.job_records import Clock, claim, make_job, open_store

DAY = 86400.0


def test_usage_is_counted_on_the_day_a_video_ends(database: Database) -> None:
    clock = Clock()
    store = open_store(database, clock)
    for day, tenant in ((0, "a"), (0, "a"), (1, "a"), (1, "b")):
        clock.now = 1000.0 + day * DAY
        make_job(store, tenant)
        job = claim(store)
        assert store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", gpu_seconds=2.5)
        assert not store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", gpu_seconds=2.5)
    make_job(store, "a")
    job = claim(store)
    store.leases.fail(job.id, job.fence, "generation_failed", gpu_seconds=1.0)  # counts GPU time but no video
    make_job(store, "a")
    job = claim(store)
    store.cancel(job.id, "a")
    assert not store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", gpu_seconds=4.0)
    store.cancel(make_job(store, "c").id, "c")  # used no GPU time
    for job in store.list(None)[0]:
        store.cleanup.forget([job.id])
    first = date(1970, 1, 1)
    second = date(1970, 1, 2)
    assert usage.read(database, first, second, None) == [
        TenantUsage(tenant="a", videos=3, gpu_seconds=12.5),
        TenantUsage(tenant="b", videos=1, gpu_seconds=2.5),
    ]
    assert usage.read(database, first, first, None) == [TenantUsage(tenant="a", videos=2, gpu_seconds=5.0)]
    assert usage.read(database, second, second, "b") == [TenantUsage(tenant="b", videos=1, gpu_seconds=2.5)]


def test_tenant_sees_its_own_usage_and_an_admin_sees_all(tmp_path: Path) -> None:
    endpoint = Endpoint(tmp_path)
    endpoint.keys["=1+1"] = endpoint.tenants.add("=1+1")
    today = datetime.now(UTC).date()
    with Server(endpoint.app) as server:
        for name in ("team-a", "team-b", "=1+1"):
            with as_tenant(server, endpoint, name) as client:
                post(client)
                endpoint.finish(endpoint.claim())
        with as_tenant(server, endpoint, "team-a") as client, as_tenant(server, endpoint, "root") as admin:
            report = client.get("/v1/usage").json()
            seconds = {"gpu_seconds": 0.0, "training_gpu_seconds": 0.0}
            assert report["data"] == [
                {"object": "usage", "tenant": "team-a", "videos": 1, "moderation_blocked": 0, **seconds}
            ]
            assert (
                date.fromisoformat(report["end_date"]) - date.fromisoformat(report["start_date"])
                == date(1, 1, 30) - date.min
            )
            assert [row["tenant"] for row in admin.get("/v1/usage").json()["data"]] == ["=1+1", "team-a", "team-b"]
            assert admin.get("/v1/usage", params={"end_date": "2001-01-01"}).json()["data"] == []
            table = admin.get("/v1/usage", params={"format": "csv", "start_date": f"{today}"})
            assert table.headers["content-type"] == "text/csv; charset=utf-8"
            rows = list(csv.reader(table.text.splitlines()))
            assert rows == [
                ["tenant", "videos", "gpu_seconds"],
                *([name, "1", "0.000"] for name in ("'=1+1", "team-a", "team-b")),
            ]
            for bad, param in (({"start_date": "2999-01-01"}, "start_date"), ({"end_date": "x"}, "end_date")):
                assert error_of(client.get("/v1/usage", params=bad), 400)["param"] == param
