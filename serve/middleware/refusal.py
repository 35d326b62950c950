"""Error responses for middleware, in the same format as the API's errors.

Avoid slow imports here, because the Ray Serve proxy on every node loads this module.
"""

from __future__ import annotations

import json

from starlette.types import Send

RETRY_S = 5
_RETRYABLE = (408, 429, 503)


async def send_error(send: Send, status: int, code: str, message: str, *, retry_after_s: int | None = None) -> None:
    """Send an error in the format of `serve.api.errors`, and close the connection without reading the body."""
    kind = "server_error" if status >= 500 else "rate_limit_error" if status == 429 else "invalid_request_error"
    content = json.dumps({"error": {"message": message, "type": kind, "param": None, "code": code}}).encode()
    headers = [
        (b"content-type", b"application/json"),
        (b"content-length", str(len(content)).encode()),
        (b"cache-control", b"no-store"),
        (b"connection", b"close"),
    ]
    if retry_after_s is not None:
        headers.append((b"retry-after", str(retry_after_s).encode()))
    if status not in _RETRYABLE:
        headers.append((b"x-should-retry", b"false"))
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": content})
