"""Middleware that makes the Ray Serve HTTP proxy safe to expose to untrusted clients.

By default, the proxy buffers request bodies however large or slow they are. It obeys Ray's internal control headers
from any client, and fails if their values are not UTF-8. It also adds a second request id to responses, and returns 404
while the application starts.

An environment variable tells Ray Serve to load this module. `serve.app` sets the variable if its process starts Ray.
Otherwise `controller_options` in `serve/config.yaml` sets it. Avoid slow imports here, because the proxy on every node
loads this module.
"""

from __future__ import annotations

from starlette.middleware import Middleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from serve.middleware.body_bounds import BODY_S
from serve.middleware.opening import StartupGate
from serve.middleware.uploads import ProxyBodyBounds

VARIABLE = "RAY_SERVE_HTTP_PROXY_CALLBACK_IMPORT_PATH"
CALLBACK = "serve.middleware.proxy:middlewares"
MAX_BODY_BYTES = 256 << 10  # for all but uploads; the longest prompts take 100 kB with every character escaped

_REQUEST_ID = b"x-request-id"
_RAY_CONTROL_HEADERS = frozenset(
    {
        _REQUEST_ID,
        b"x-session-id",
        b"x-request-timeout-seconds",
        b"x-request-disconnect-disabled",
        b"serve-multiplexed-model-id",
    }
)


def middlewares() -> list[Middleware]:
    """Return the middleware for Ray Serve to wrap around its proxy. The last entry is outermost."""
    bounds = Middleware(ProxyBodyBounds, max_bytes=MAX_BODY_BYTES, within_s=BODY_S)
    return [Middleware(StartupGate), bounds, Middleware(HeaderFilter)]


class HeaderFilter:
    """Removes Ray Serve's control headers from requests, and its duplicate request id from responses."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
        if "headers" in scope:
            kept = [
                (name, value)
                for name, value in scope["headers"]
                if name.replace(b"_", b"-") not in _RAY_CONTROL_HEADERS
            ]
            scope = {**scope, "headers": kept}

        async def send_with_one_id(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": _with_one_id(list(message.get("headers", [])))}
            await send(message)

        await self._app(scope, receive, send_with_one_id)


def _with_one_id(headers: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the response headers with only the first `x-request-id`.

    Ray Serve appends its own id last, so the first id is the API's if the API set one.
    """
    ids = [value for name, value in headers if name.lower() == _REQUEST_ID]
    return [(name, value) for name, value in headers if name.lower() != _REQUEST_ID or value == ids[0]]
