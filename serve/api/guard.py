"""Middleware that limits request headers, assigns the request id, sets security headers and logs each request."""

from __future__ import annotations

import logging
import time
import uuid

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import RedirectResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from serve.api.errors import ApiError, from_exception, report
from serve.page import PAGES

_log = logging.getLogger("magicid.serve")

MAX_HEADERS = 100
MAX_HEADER_BYTES = 64 << 10  # A sign-on proxy forwards about 33 KB for a member of 200 groups.
_UUID_LENGTH = 36

_SECURITY_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
}
_DEFAULT_CACHE_CONTROL = "no-store"  # responses depend on the API key


class Guard:
    """ASGI middleware that checks headers, assigns a request id, converts exceptions to responses and logs requests.

    It exchanges values with the routes through `scope["state"]`. The middleware sets `request_id` there. A route may
    set `headers` and `warnings`, which are added to the response, and `tenant`, which is logged.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request. Non-HTTP events pass through unchanged."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        # Never accept the id from the client, because operators search the jobs and the audit log by it.
        request_id = f"req_{uuid.uuid4().hex}"
        state = scope.setdefault("state", {})
        state["request_id"] = request_id
        started = time.monotonic()
        status = 0
        redirect = _normalize_path(scope)

        async def send_with_headers(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                headers = MutableHeaders(scope=message)
                headers["x-request-id"] = request_id
                headers.update(state.get("headers", {}))
                if warnings := state.get("warnings"):
                    headers["x-magicid-warning"] = "; ".join(warnings)
                for name, value in _SECURITY_HEADERS.items():
                    headers.setdefault(name, value)
                headers.setdefault("Cache-Control", _DEFAULT_CACHE_CONTROL)
            await send(message)

        try:
            _check_headers(scope)
            await (redirect or self._app)(scope, receive, send_with_headers)
        except Exception as error:
            api_error = from_exception(error)
            if api_error.status >= 500:
                report(error, request_id)
            if status:  # the response has already started, so the only option is to abort it
                raise ConnectionError(f"{request_id} failed after its response had started") from None
            await api_error.response()(scope, receive, send_with_headers)
        finally:
            route = getattr(scope.get("route"), "path", "-")  # log the template, since the path is user input
            took_ms = 1000 * (time.monotonic() - started)
            log_fields = {"method": scope["method"], "route": route, "status": status, "ms": round(took_ms, 1)}
            log_fields |= {"tenant": state.get("tenant", "-"), "request_id": request_id}
            _log.info("%s %s %d %.0f ms tenant=%s %s", *log_fields.values(), extra=log_fields)


def _normalize_path(scope: Scope) -> RedirectResponse | None:
    """Remove the path's trailing slashes. Return a redirect if the browser must change its address too.

    A page loads its files by relative paths, so its address must be exact. The redirect is relative, because a proxy
    may have changed the scheme, the host and the path's prefix.
    """
    prefix = scope.get("root_path", "").rstrip("/")
    if not f"{scope['path']}/".startswith(f"{prefix}/"):  # Some servers remove the prefix from the path.
        prefix = ""
    requested = scope["path"].removeprefix(prefix)
    path = requested.rstrip("/") or "/"
    scope["path"] = prefix + path
    if path == requested or path not in PAGES or scope["method"] not in ("GET", "HEAD"):
        return None
    if requested:
        location = "../" * (len(requested) - len(path)) + path.removeprefix("/")
    else:
        location = f"./{prefix.rpartition('/')[2]}/"
    query = scope["query_string"].decode("latin-1")
    return RedirectResponse(f"{location}?{query}" if query else location)


def _check_headers(scope: Scope) -> None:
    """Raise ApiError if the headers are too large, or if the body's encoding or length header is invalid."""
    raw = scope["headers"]
    if raw and raw[-1][0] == b"x-request-id" and len(raw[-1][1]) == _UUID_LENGTH:
        raw = raw[:-1]  # Ray Serve's proxy appends this header, so it must not count against the client.
    if len(raw) > MAX_HEADERS or sum(len(name) + len(value) for name, value in raw) > MAX_HEADER_BYTES:
        raise _closing_error(
            431,
            "headers_too_large",
            f"send at most {MAX_HEADERS} headers, with at most {MAX_HEADER_BYTES} bytes in total",
        )
    headers = Headers(scope=scope)
    if headers.get("content-encoding", "identity").lower() != "identity":
        raise _closing_error(415, "unsupported_encoding", "send the body without Content-Encoding")
    length = headers.get("content-length", "0")
    if not length.isascii() or not length.isdigit():
        raise _closing_error(400, "invalid_value", "Content-Length must be a number of bytes")


def _closing_error(status: int, code: str, message: str) -> ApiError:
    """Build an error whose response closes the connection, because the rest of the body will not be read."""
    return ApiError(status, code, message, headers={"Connection": "close"})
