"""Requests that wait for a slow storage leave threads for the health checks and polls, and excess ones get a 503."""

import asyncio
import threading

import httpx
import pytest

from magicid import adapters
from serve.api import storage_lane
from tests.serve.enrolment_bench import Bench, ok

pytestmark = pytest.mark.process_timing

VIDEO = {"model": "face-world:ada", "prompt": "a person nods"}


@pytest.fixture
def bench(tmp_path, monkeypatch):
    """Return an endpoint whose listings of adapters wait until `bench.responds` is set."""
    monkeypatch.setattr(storage_lane, "STALLED_S", 0.3)
    bench = Bench(tmp_path)
    bench.video = ok(bench.b.post("/v1/videos", json={"prompt": "a dog"}))["id"]
    bench.responds = threading.Event()
    list_files = adapters.list_adapter_files
    monkeypatch.setattr(adapters, "list_adapter_files", lambda *names: bench.responds.wait(30) and list_files(*names))
    yield bench
    bench.responds.set()


def send(bench, tenant, method, path, **options):
    headers = {"Authorization": f"Bearer {bench.endpoint.keys[tenant]}", **options.pop("headers", {})}
    client = httpx.AsyncClient(transport=httpx.ASGITransport(bench.endpoint.app), base_url="http://test")
    return asyncio.ensure_future(client.request(method, path, headers=headers, **options))


async def first_responses(requests, count):
    responses = asyncio.as_completed(requests, timeout=20)
    return [await next(responses) for _ in range(count)]


def test_stalled_requests_leave_the_health_checks_and_polls_alone(bench):
    bench.endpoint.keys |= {name: bench.endpoint.tenants.add(name, admin=True) for name in ("second", "third")}

    async def overload():
        stalled = []
        for tenant in ("team-a", "root", "second"):
            requests = [send(bench, tenant, "POST", "/v1/videos", json=VIDEO) for _ in range(20)]
            for response in await first_responses(requests, 20 - storage_lane.TENANT_PLACES):
                assert (response.status_code, response.headers["retry-after"]) == (503, "5")
            stalled += [request for request in requests if not request.done()]
        assert len(stalled) == storage_lane.PLACES
        assert (await send(bench, "third", "GET", "/v1/models/face-world:ada")).status_code == 503
        for path in ("/healthz", "/readyz", f"/v1/videos/{bench.video}", "/v1/videos"):
            assert (await asyncio.wait_for(send(bench, "team-b", "GET", path), 10)).status_code == 200
        bench.responds.set()
        assert {response.status_code for response in await asyncio.gather(*stalled)} == {200}

    asyncio.run(overload())


def test_a_burst_waits_while_the_storage_responds(bench, monkeypatch):
    monkeypatch.setattr(storage_lane, "TENANT_PLACES", 2)
    monkeypatch.setattr(storage_lane, "STALLED_S", 10)
    bench.responds.set()

    async def burst():
        return await asyncio.gather(*(send(bench, "team-a", "POST", "/v1/videos", json=VIDEO) for _ in range(12)))

    assert {response.status_code for response in asyncio.run(burst())} == {200}


def test_a_request_that_waits_without_a_thread_takes_no_place(monkeypatch):
    monkeypatch.setattr(storage_lane, "TENANT_PLACES", 1)
    monkeypatch.setattr(storage_lane, "STALLED_S", 1)

    async def wait_for_each_other():
        both_admitted = asyncio.Barrier(2)

        async def request():
            await storage_lane.enter("team-a")
            return await both_admitted.wait()

        return await asyncio.gather(request(), request())

    assert sorted(asyncio.run(wait_for_each_other())) == [0, 1]


def test_the_retry_of_a_rejected_video_creates_a_new_one(bench, monkeypatch):
    monkeypatch.setattr(storage_lane, "TENANT_PLACES", 1)

    def attempt(count):
        return send(bench, "team-a", "POST", "/v1/videos", json=VIDEO, headers={"x-stainless-retry-count": str(count)})

    async def order_twice():
        requests = [attempt(0), attempt(0)]
        assert [response.status_code for response in await first_responses(requests, 1)] == [503]
        bench.responds.set()
        (first,) = [ok(response) for response in await asyncio.gather(*requests) if response.is_success]
        assert ok(await attempt(1))["id"] != first["id"]

    asyncio.run(order_twice())
