"""Tests of the larger body limit for photos, in the API alone and behind the proxy's middleware.

`Upload(size)` is a request body that arrives in pieces of `CHUNK` bytes and counts in `read` how much the server has
asked for. If it is given an event, it stalls until that is set. Both tenants have a person "42" without photos.
"""

from __future__ import annotations

import asyncio
import hashlib
import uuid
from pathlib import Path

import httpx
import pytest
from fastapi import Request

from serve.middleware import proxy, uploads
from tests.serve.endpoint import Endpoint
from tests.serve.enrolment_bench import CONSENT, Bench
from tests.serve.slow_uploads import CHUNK, LIMIT, Upload, behind_proxy

ROUTE, ORIGIN = "/v1/identities/42/photos/a.jpg", "https://app.example.com"


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Endpoint:
    """An API whose photo route returns the hash of the body, so that these tests need no face model."""
    bench = Bench(Path(tmp_path_factory.mktemp("uploads")), max_photo_bytes=LIMIT, allowed_origins=ORIGIN)
    endpoint = bench.endpoint
    for tenant in (bench.a, bench.b):
        bench.create(tenant, photos=0)
    bench.create(bench.a, "full", photos=endpoint.app.state.context.parts.recipe.identities.max_photos)
    bench.enrol(bench.a, "queued")

    async def digest(request: Request) -> str:
        return hashlib.sha256(await request.body()).hexdigest()

    endpoint.app.add_api_route(ROUTE, digest, methods=["PUT"])
    endpoint.app.router.routes.insert(0, endpoint.app.router.routes.pop())
    return endpoint


@pytest.fixture(params=["api", "proxy"])
def client(endpoint: Endpoint, request: pytest.FixtureRequest) -> httpx.AsyncClient:
    app = behind_proxy(endpoint.app) if request.param == "proxy" else endpoint.app
    headers = {"Authorization": f"Bearer {endpoint.keys['team-a']}", "Origin": ORIGIN}
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://endpoint", headers=headers)


def test_a_phone_photo_arrives_whole(client: httpx.AsyncClient) -> None:
    response = asyncio.run(client.put(ROUTE, content=Upload(LIMIT)))
    assert response.json() == hashlib.sha256(b"x" * LIMIT).hexdigest()


@pytest.mark.parametrize(
    ("headers", "status", "code"),
    [
        ({"Authorization": ""}, 401, "invalid_api_key"),
        ({"Authorization": "Bearer wrong", "x-magicid-upload-probe": "1"}, 401, "invalid_api_key"),
        ({"Content-Length": str(LIMIT + 1)}, 413, "body_too_large"),
        ({"Content-Length": "9" * 5000}, 413, "body_too_large"),
    ],
)
def test_the_headers_reject_an_upload_before_it_is_read(
    client: httpx.AsyncClient, headers: dict[str, str], status: int, code: str
) -> None:
    upload = Upload(LIMIT)
    response = asyncio.run(client.put(ROUTE, content=upload, headers=headers))
    assert (response.status_code, response.json()["error"]["code"], upload.read) == (status, code, 0)
    assert (response.headers["connection"], response.headers["access-control-allow-origin"]) == ("close", ORIGIN)


@pytest.mark.parametrize(
    ("name", "code"), [("full", "too_many_photos"), ("queued", "training_in_progress"), ("43", "identity_not_found")]
)
def test_a_photo_that_the_identity_cannot_take_is_not_read(client: httpx.AsyncClient, name: str, code: str) -> None:
    upload = Upload(LIMIT)
    headers = {"Content-Length": str(LIMIT)}
    response = asyncio.run(client.put(ROUTE.replace("42", name), content=upload, headers=headers))
    assert (response.json()["error"]["code"], upload.read, response.headers.get("connection")) == (code, 0, None)


def test_a_photo_beyond_the_rate_limit_is_not_read(endpoint: Endpoint, client: httpx.AsyncClient) -> None:
    name = f"tenant-{uuid.uuid4().hex}"
    upload = Upload(LIMIT)
    endpoint.tenants.add(name, key=name, requests_per_minute=1)
    client.headers["Authorization"] = f"Bearer {name}"
    assert asyncio.run(client.post("/v1/identities", json={"id": "42", **CONSENT})).status_code == 200
    response = asyncio.run(client.put(ROUTE, content=upload))
    assert (response.json()["error"]["code"], upload.read) == ("rate_limit_exceeded", 0)


def test_an_upload_of_unknown_length_is_cut_off_at_the_limit(client: httpx.AsyncClient) -> None:
    upload = Upload(10 * LIMIT)
    response = asyncio.run(client.put(ROUTE, content=upload))
    assert (response.status_code, upload.read) == (413, LIMIT + CHUNK)
    assert response.json()["error"]["message"].endswith("send a smaller photo")


@pytest.mark.parametrize(
    ("method", "path"),
    [("POST", ROUTE), ("PUT", "/v1/identities/42/consent"), ("PUT", f"{ROUTE}/more"), ("POST", "/v1/videos")],
)
def test_other_routes_keep_the_small_limit(client: httpx.AsyncClient, method: str, path: str) -> None:
    upload = Upload(LIMIT)
    assert asyncio.run(client.request(method, path, content=upload)).status_code == 413
    assert upload.read <= proxy.MAX_BODY_BYTES + CHUNK


def test_one_tenants_stalled_uploads_take_bounded_memory_and_block_no_other_tenant(
    endpoint: Endpoint, client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploads, "WAIT_S", 1.0)

    async def scenario() -> None:
        proceed = asyncio.Event()
        stalled = [Upload(CHUNK, proceed) for _ in range(uploads.UPLOADS_PER_TENANT + 1)]
        requests = [asyncio.create_task(client.put(ROUTE, content=upload)) for upload in stalled]
        (rejected,), waiting = await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
        assert (rejected.result().status_code, rejected.result().headers["retry-after"]) == (429, "5")
        assert sum(upload.read > 0 for upload in stalled) == uploads.UPLOADS_PER_TENANT
        other_tenant = {"Authorization": f"Bearer {endpoint.keys['team-b']}"}
        assert (await client.put(ROUTE, content=b"x", headers=other_tenant)).status_code == 200
        proceed.set()
        assert {response.status_code for response in await asyncio.gather(*waiting)} == {200}
        assert (await client.put(ROUTE, content=b"x")).status_code == 200

    asyncio.run(scenario())
