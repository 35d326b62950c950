"""Tests of CORS: only the configured origins may call the endpoint from a browser."""

from __future__ import annotations

import asyncio
from pathlib import Path

import httpx
from starlette.types import Receive, Scope, Send

from serve.middleware.opening import StartupGate
from tests.serve.calls import as_tenant
from tests.serve.endpoint import Endpoint, Server

ALLOWED, SECOND, OTHER = "https://app.example.com", "http://localhost:3000", "https://evil.example"


def allowed_origin(response: httpx.Response) -> str | None:
    assert "access-control-allow-credentials" not in response.headers
    return response.headers.get("access-control-allow-origin")


def test_allowed_origin_may_call_the_api_and_read_errors(tmp_path: Path) -> None:
    endpoint = Endpoint(tmp_path, allowed_origins=f"{ALLOWED}, {SECOND}")
    with Server(endpoint.app) as server, as_tenant(server, endpoint, "team-a") as client:
        preflight_headers = {"Access-Control-Request-Method": "POST"}
        preflight_headers["Access-Control-Request-Headers"] = (
            "authorization,content-type,idempotency-key,x-stainless-lang"
        )
        for origin in (ALLOWED, SECOND):
            # browsers send no key here
            preflight = client.options("/v1/videos", headers={"Origin": origin, **preflight_headers})
            assert (preflight.status_code, allowed_origin(preflight)) == (200, origin)
            assert (
                preflight.headers["access-control-allow-headers"] == preflight_headers["Access-Control-Request-Headers"]
            )
            created = client.post("/v1/videos", json={"prompt": "a person nods"}, headers={"Origin": origin})
            assert (created.status_code, allowed_origin(created)) == (200, origin)
            assert "openai-poll-after-ms" in created.headers["access-control-expose-headers"]
        for method in ("GET", "HEAD", "PUT", "DELETE"):
            headers = {"Origin": ALLOWED, "Access-Control-Request-Method": method}
            assert client.options("/v1/identities/ada/photos/1.jpg", headers=headers).status_code == 200
        for failed in (
            client.post("/v1/videos", json={}, headers={"Origin": ALLOWED}),
            client.get("/v1/models", headers={"Origin": ALLOWED, "Authorization": "Bearer no"}),
            client.get("/v1/models", headers={"Origin": ALLOWED, "X-Long": "x" * 66000}),
        ):
            assert (failed.status_code >= 400, allowed_origin(failed)) == (True, ALLOWED)
        rejected = client.options("/v1/videos", headers={"Origin": OTHER, **preflight_headers})
        assert (rejected.status_code, allowed_origin(rejected)) == (400, None)
        assert allowed_origin(client.get("/v1/models", headers={"Origin": OTHER})) is None


def test_rejected_preflight_does_not_close_the_startup_gate(tmp_path: Path) -> None:
    app = Endpoint(tmp_path, allowed_origins=ALLOWED).app
    methods = []

    async def counted(scope: Scope, receive: Receive, send: Send) -> None:
        methods.append(scope["method"])
        await app(scope, receive, send)

    async def scenario() -> None:
        transport = httpx.ASGITransport(StartupGate(counted))
        async with httpx.AsyncClient(transport=transport, base_url="http://endpoint") as client:
            for origin, status in ((ALLOWED, 200), (OTHER, 400)):
                headers = {"Origin": origin, "Access-Control-Request-Method": "POST"}
                assert (await client.options("/v1/videos", headers=headers)).status_code == status
            assert (await client.get("/healthz")).status_code == 200

    asyncio.run(scenario())
    assert methods == ["HEAD", "OPTIONS", "OPTIONS", "GET"], "the gate probes the application only once"


def test_no_origin_is_allowed_by_default(tmp_path: Path) -> None:
    endpoint = Endpoint(tmp_path)
    with Server(endpoint.app) as server, as_tenant(server, endpoint, "team-a") as client:
        assert allowed_origin(client.get("/v1/models", headers={"Origin": ALLOWED})) is None
        preflight = client.options("/v1/models", headers={"Origin": ALLOWED, "Access-Control-Request-Method": "GET"})
        assert (preflight.status_code, allowed_origin(preflight)) == (405, None)
