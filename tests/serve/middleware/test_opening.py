"""Tests that the proxy middleware tells clients to retry while the API is not running."""

from __future__ import annotations

import asyncio

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse
from starlette.types import Receive, Scope, Send

from serve.middleware import opening
from serve.middleware.opening import API_MARKER_HEADER, RETRY_S, StartupGate


class FakeProxy:
    """Imitates the Ray Serve proxy. It returns 404 without a route, and otherwise waits for a replica.

    If `drops` is set, it sends no response, as when the replica dies.
    """

    def __init__(self) -> None:
        self.has_route = self.drops = False
        self.replica = asyncio.Event()
        self.methods: list[str] = []

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"]
        if path.startswith("/-/"):
            await PlainTextResponse("", 200 if self.has_route else 503)(scope, receive, send)
        elif not self.has_route:
            await PlainTextResponse(f"Path '{path}' not found.", 404)(scope, receive, send)
        else:
            await self.replica.wait()
            self.methods.append(scope["method"])
            if not self.drops:
                body = await Request(scope, receive).body()
                response = JSONResponse(
                    {"body": body.decode()}, 404 if path == "/gone" else 200, {API_MARKER_HEADER.decode(): "nosniff"}
                )
                await response(scope, receive, send)


def test_clients_get_503_until_the_application_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(opening, "PROBE_WAIT_S", 0.05)

    async def scenario() -> None:
        proxy = FakeProxy()
        transport = httpx.ASGITransport(StartupGate(proxy))
        async with httpx.AsyncClient(transport=transport, base_url="http://endpoint") as client:

            async def gets_503(code: str = "starting") -> bool:
                response = await client.post("/v1/videos", content="a")
                if response.status_code == 200:
                    return False
                assert (response.status_code, response.headers["retry-after"]) == (503, str(RETRY_S))
                assert response.json()["error"]["code"] == code
                return True

            assert await gets_503()
            page = await client.get("/", headers={"accept": "text/html,*/*"})
            assert (page.status_code, page.headers["refresh"]) == (503, "3")
            assert "is starting" in page.text
            assert (await client.get("/-/healthz")).status_code == 503, "the proxy's own routes pass through"
            proxy.has_route = True
            assert await gets_503()
            assert await gets_503()
            proxy.replica.set()
            assert (await client.post("/v1/videos", content="a")).json() == {"body": "a"}
            assert proxy.methods == ["HEAD", "POST"], "rejected requests never reach the application"
            assert (await client.get("/gone")).status_code == 404, "the application's own 404 passes through"

            proxy.has_route = False  # the application is being replaced
            assert await gets_503()
            proxy.has_route = True
            assert not await gets_503()

            proxy.drops = True
            assert await gets_503("interrupted"), "the request may have taken effect"
            proxy.replica.clear()
            assert await gets_503()
            proxy.drops = False
            proxy.replica.set()
            assert not await gets_503()

    asyncio.run(scenario())


@pytest.mark.parametrize("proxy_status", [None, 500])
def test_a_client_that_disconnects_does_not_close_the_gate_for_others(proxy_status: int | None) -> None:
    methods = []

    async def proxy(scope: Scope, receive: Receive, send: Send) -> None:
        methods.append(scope["method"])
        if (await receive())["type"] == "http.request":
            await JSONResponse({}, headers={API_MARKER_HEADER.decode(): "nosniff"})(scope, receive, send)
        elif proxy_status:
            await PlainTextResponse("", proxy_status)(scope, receive, send)

    async def statuses(gate: StartupGate, event: str) -> list[int]:
        sent = asyncio.Queue()
        received = asyncio.Queue()
        received.put_nowait({"type": event})
        await gate({"type": "http", "method": "GET", "path": "/v1/videos", "headers": []}, received.get, sent.put)
        return [] if sent.empty() else [sent.get_nowait()["status"]]

    async def scenario() -> list[list[int]]:
        gate = StartupGate(proxy)
        return [await statuses(gate, event) for event in ("http.request", "http.disconnect", "http.request")]

    assert asyncio.run(scenario()) == [[200], [], [200]]
    assert methods == ["HEAD", "GET", "GET", "GET"], "a second probe would reject clients while the API is busy"
