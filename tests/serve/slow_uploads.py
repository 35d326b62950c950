"""Sends uploads in chunks, directly or through the proxy's middleware."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from starlette.types import ASGIApp, Receive, Scope, Send

from serve.middleware import proxy

CHUNK, LIMIT = 100_000, 12_000_000


class Upload:
    """A request body that counts how many of its bytes the server has asked for."""

    def __init__(self, size: int, proceed: asyncio.Event | None = None) -> None:
        self.size = size
        self.read = 0
        self._proceed = proceed

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while self.read < self.size:
            self.read += CHUNK
            if self._proceed:
                await self._proceed.wait()
            yield b"x" * CHUNK


def behind_proxy(api: ASGIApp) -> ASGIApp:
    async def ray_proxy(scope: Scope, receive: Receive, send: Send) -> None:
        """Read the whole body before the API sees the request, as Ray Serve's proxy may."""
        messages = [await receive()]
        while messages[-1].get("more_body"):
            messages.append(await receive())

        async def buffered() -> dict:
            return messages.pop(0) if messages else await receive()

        await api(dict(scope), buffered, send)

    app: ASGIApp = ray_proxy
    for middleware, arguments, options in proxy.middlewares():
        app = middleware(app, *arguments, **options)
    return app
