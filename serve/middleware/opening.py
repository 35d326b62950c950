"""Middleware for the Ray Serve proxy that returns 503 with Retry-After while the API is not running.

Without this middleware, the proxy returns 404 until the application is registered, so a polling client concludes that
its video is gone. Once the application is registered, the proxy blocks requests without a timeout until the API starts.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from starlette.responses import HTMLResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from serve.middleware.body_bounds import without_body
from serve.middleware.refusal import send_error

RETRY_S = 10  # the `openai` client retries twice, which covers the start-up time on one machine
PROBE_WAIT_S = 2.0  # how long a request waits for the probe's result
PROBE_TIMEOUT_S = 30.0  # a probe needs a timeout, because the proxy may wait forever for the application
API_MARKER_HEADER = b"x-content-type-options"  # `serve.api.guard` sets it on every response; the proxy never does
_CLIENT_LEFT = 499  # the status by which proxies log a request that its client abandoned
_PROXY_PATH_PREFIX = "/-/"  # the proxy serves these paths itself, including its health checks


class StartupGate:
    """Returns 503 until the API has responded to a probe request, and then forwards requests to the API.

    If a forwarded request gets no response from the API, the gate closes again until another probe succeeds. A
    request whose client has disconnected says nothing about the API, so it leaves the gate open.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._is_open = False
        self._probe_task: asyncio.Task[None] | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
        if scope["type"] != "http" or scope["path"].startswith(_PROXY_PATH_PREFIX):
            await self._app(scope, receive, send)
            return
        if not self._is_open:
            await self._wait_for_probe(scope)
        forwarded = self._is_open
        if forwarded:
            status = await self._forward(scope, receive, send)
            if status in (200, _CLIENT_LEFT):
                return
            # the proxy's 404 means that it has no route to the application
            forwarded = status != 404
            self._is_open = False
        if forwarded and scope["method"] not in ("GET", "HEAD"):
            message = "the response was lost: check whether the request took effect before you retry it"
            await send_error(send, 503, "interrupted", message, retry_after_s=RETRY_S)
        elif any(name == b"accept" and b"text/html" in value for name, value in scope["headers"]):
            # the browser reloads automatically
            headers = {"refresh": "3", "retry-after": "3", "cache-control": "no-store"}
            page = HTMLResponse("<title>magicid</title><p>The endpoint is starting ...", 503, headers)
            await page(scope, receive, send)
        else:
            await send_error(send, 503, "starting", "the endpoint is starting: try again", retry_after_s=RETRY_S)

    async def _forward(self, scope: Scope, receive: Receive, send: Send) -> int:
        """Forward a request to the API. Return 200 if the API responded, whatever the status of its response.

        If the proxy generated the response itself, return the proxy's status and send nothing to the client. If
        the client disconnected before a response from the API, return `_CLIENT_LEFT`.
        """
        status = 503
        has_left = False

        async def receive_and_watch() -> Message:
            nonlocal has_left
            message = await receive()
            has_left |= message["type"] == "http.disconnect"
            return message

        async def send_if_from_api(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status = 200 if _is_from_api(message) else message["status"]
            if status == 200:
                await send(message)

        await self._app(scope, receive_and_watch, send_if_from_api)
        return _CLIENT_LEFT if has_left and status != 200 else status

    async def _wait_for_probe(self, scope: Scope) -> None:
        """Start a probe request to the API unless one is running, and wait up to `PROBE_WAIT_S` seconds for it.

        The probe continues in the background if it takes longer.
        """
        if self._probe_task is None or self._probe_task.done():
            self._probe_task = asyncio.create_task(self._probe(scope))
        await asyncio.wait([self._probe_task], timeout=PROBE_WAIT_S)

    async def _probe(self, scope: Scope) -> None:
        """Send the API a harmless HEAD request without headers. If the API responds, start forwarding requests."""

        async def record_response(message: Message) -> None:
            self._is_open = self._is_open or _is_from_api(message)

        with suppress(TimeoutError):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await self._app({**scope, "method": "HEAD", "headers": []}, without_body(), record_response)


def _is_from_api(message: Message) -> bool:
    return any(name.lower() == API_MARKER_HEADER for name, _ in message.get("headers", []))
