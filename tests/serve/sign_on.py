"""A stand-in for a sign-on proxy, which responds as oauth2-proxy 7.15 does."""

from __future__ import annotations

import socket
import time
from urllib.parse import urlsplit

from starlette.responses import HTMLResponse, JSONResponse, RedirectResponse
from starlette.types import ASGIApp, Receive, Scope, Send

USER_HEADER = "X-Forwarded-Email"
USER = "<b>reviewer</b>@example.com"
EXPIRED_RESPONSES = {
    "redirect": RedirectResponse("/login", 302),
    "unauthorized": JSONResponse({}, 401),
    "forbidden": HTMLResponse("<h1>Sign in</h1>", 403),
    "page": HTMLResponse("<h1>Sign in</h1>"),
}


class SignOnProxy:
    """Names `USER` in each request.

    Attributes:
        key: If set, it replaces the request's API key.
        expired: While it holds a key of `EXPIRED_RESPONSES`, every request gets that response.
    """

    def __init__(self, app: ASGIApp, key: str | None = None) -> None:
        self._app = app
        self.key = key
        self.expired: str | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self.expired:
            await EXPIRED_RESPONSES["page" if scope["path"] == "/login" else self.expired](scope, receive, send)
            return
        headers = dict(scope["headers"]) | {USER_HEADER.lower().encode(): USER.encode()}
        if self.key:
            headers[b"authorization"] = f"Bearer {self.key}".encode()
        await self._app({**scope, "headers": list(headers.items())}, receive, send)


def status_with_large_headers(address: str, path: str, key: str) -> int:
    """Send 64 KiB of header names and values in several packets, as a network would, and return the status."""
    url = urlsplit(address)
    headers = {"Host": url.netloc, "Authorization": f"Bearer {key}", "X-Forwarded-Groups": "g" * 16_000, "Cookie": ""}
    headers["Cookie"] = "c" * ((64 << 10) - sum(len(name) + len(value) for name, value in headers.items()))
    lines = [f"GET {path} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items()), "", ""]
    request = "\r\n".join(lines).encode()
    with socket.create_connection((url.hostname, url.port), 60) as connection:
        for start in range(0, len(request), 20_000):
            connection.sendall(request[start : start + 20_000])
            time.sleep(0.02)
        return int(connection.recv(65536).split()[1])
