"""ASGI middleware that rejects request bodies that are too large or too slow, before the app buffers them.

Both the API and the Ray Serve proxy use this middleware, through `serve.middleware.uploads`. Avoid slow imports here,
because the proxy on every node loads this module.
"""

from __future__ import annotations

import asyncio

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from serve.middleware.refusal import send_error
from serve.middleware.video_space import NoRoom

BODY_S = 20.0  # timeout for the whole body, which usually fits in one packet
SILENCE_S = 60.0  # A phone that loses its network does not close the connection of a streamed body.


class BodyBounds:
    """Reads each request's body, and returns 413 if it is too large or 408 if it arrives too slowly.

    Args:
        max_bytes: The maximum body size. Reading stops at this limit, and the connection is closed.
        within_s: The maximum number of seconds from the headers to the end of the body.
        action: The advice in the 413 response.
    """

    def __init__(
        self, app: ASGIApp, max_bytes: int, within_s: float, action: str = "shorten the prompt, and send no files"
    ) -> None:
        self._app = app
        self._max_bytes = max_bytes
        self._within_s = within_s
        self._action = action

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request. Non-HTTP events pass through unchanged."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        try:
            self._check_length(scope)
            async with asyncio.timeout(self._within_s):
                body = await self._read(receive)
        except (_TooLarge, TimeoutError) as error:
            await self._reject(error, send)
        else:
            if body is not None:  # None means that the client disconnected
                await self._app(scope, _replay(body, receive), send)

    async def _reject(self, error: Exception, send: Send) -> None:
        if isinstance(error, _TooLarge):
            message = f"the body is larger than {self._max_bytes} bytes: {self._action}"
            await send_error(send, 413, "body_too_large", message)
        elif isinstance(error, NoRoom):
            await error.send_to(send)
        else:
            message = f"the body stalled, or did not arrive within {self._within_s:g} s"
            await send_error(send, 408, "request_timeout", message)

    def _check_length(self, scope: Scope) -> None:
        for name, value in scope["headers"]:
            if name == b"content-length" and value.isdigit() and int(value[:20]) > self._max_bytes:
                raise _TooLarge

    async def _read(self, receive: Receive) -> bytes | None:
        chunks = []
        size = 0
        more_body = True
        while more_body:
            message = await receive()
            if message["type"] != "http.request":
                return None
            chunk = message.get("body", b"")
            size += len(chunk)
            if size > self._max_bytes:
                raise _TooLarge
            chunks.append(chunk)
            more_body = message.get("more_body", False)
        return b"".join(chunks)


class StreamedBodyBounds(BodyBounds):
    """Applies the same limits while the app reads the body.

    If one is exceeded, or if `receive` raises NoRoom, the app sees a disconnect.
    """

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one HTTP request."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._within_s
        size = 0
        is_complete = has_responded = False
        failure: Exception | None = None

        async def receive_within_bounds() -> Message:
            nonlocal size, is_complete, failure
            if is_complete:
                return await receive()
            try:
                async with asyncio.timeout_at(min(deadline, clock() + SILENCE_S)):
                    message = await receive()
                size += len(message.get("body", b""))
                if size > self._max_bytes:
                    raise _TooLarge
            except (_TooLarge, TimeoutError, NoRoom) as error:
                failure = error
                return {"type": "http.disconnect"}
            is_complete = not message.get("more_body", False)
            return message

        async def send_unless_failed(message: Message) -> None:
            nonlocal has_responded
            if has_responded or not failure:
                has_responded = True
                await send(message)

        await self._app(scope, receive_within_bounds, send_unless_failed)
        if failure and not has_responded:
            await self._reject(failure, send)


class _TooLarge(Exception):
    pass


def without_body() -> Receive:
    """Return a `receive` callable for a request that middleware sends itself: an empty body, and never a disconnect."""
    return _replay(b"", asyncio.Future)


def _replay(body: bytes, receive: Receive) -> Receive:
    """Return a `receive` callable that yields the buffered body once, then forwards events such as a disconnect."""
    delivered = False

    async def replayed() -> Message:
        nonlocal delivered
        if delivered:
            return await receive()
        delivered = True
        return {"type": "http.request", "body": body, "more_body": False}

    return replayed
