"""CORS support. Only the origins in the `allowed_origins` setting may call the endpoint from a browser."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from fastapi import FastAPI
from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import Response

_HOST = re.compile(r"[a-z0-9_-]+(\.[a-z0-9_-]+)*|[0-9a-f:.]+")
_DEFAULT_PORTS = {"http": 80, "https": 443}
_PREFLIGHT_MAX_AGE_S = 600  # how long a browser may cache a preflight response
_EXPOSED_HEADERS = [  # response headers that scripts may read, in addition to the CORS-safelisted ones
    "Accept-Ranges",
    "Content-Length",
    "Content-Range",
    "ETag",
    "Retry-After",
    "openai-poll-after-ms",
    "x-magicid-warning",
    "x-ratelimit-limit-requests",
    "x-ratelimit-remaining-requests",
    "x-ratelimit-reset-requests",
    "x-request-id",
    "x-should-retry",
]


class _MarkedCORSMiddleware(CORSMiddleware):
    """CORS middleware that adds the `X-Content-Type-Options` header to its preflight responses.

    The proxy's `StartupGate` recognizes the API's responses by this header. The `Guard` middleware normally adds it,
    but preflight requests never reach `Guard`.
    """

    def preflight_response(self, request_headers: Headers) -> Response:
        """Return 200 if the cross-origin request is allowed, and 400 otherwise."""
        response = super().preflight_response(request_headers)
        response.headers["X-Content-Type-Options"] = "nosniff"  # `serve.middleware.opening` looks for this header
        return response


def install(app: FastAPI, origins: str) -> None:
    """Enable CORS for a comma-separated list of origins. Do nothing if the list is empty.

    Browser credentials such as cookies are not allowed, because scripts send the API key in a header.
    """
    if origins:
        app.add_middleware(
            _MarkedCORSMiddleware,
            allow_origins=origins.split(","),
            allow_methods=["GET", "HEAD", "POST", "PUT", "DELETE"],
            allow_headers=["*"],  # client libraries send many custom headers
            expose_headers=_EXPOSED_HEADERS,
            max_age=_PREFLIGHT_MAX_AGE_S,
        )


def check_origin(text: str) -> str:
    """Return `text` if it is an origin in the exact form that browsers send, such as `https://app.example.com`.

    Otherwise raise a ValueError whose message says how to correct it.
    """
    try:
        parts = urlsplit(text if "://" in text else f"https://{text}")
        host = (parts.hostname or "").encode("idna").decode()
        port = parts.port
    except ValueError:  # also UnicodeError
        host = ""
        port = None
        parts = urlsplit("")
    # every sandboxed page sends the origin "null"
    if parts.scheme not in _DEFAULT_PORTS or not _HOST.fullmatch(host) or host == "null":
        raise ValueError(f"{text!r} is not a valid origin: name each site, such as https://app.example.com")
    host = f"[{host}]" if ":" in host else host
    canonical = f"{parts.scheme}://{host}" + ("" if port in (None, _DEFAULT_PORTS[parts.scheme]) else f":{port}")
    if text != canonical:
        raise ValueError(f"browsers do not send the origin {text!r} in this form: use {canonical}")
    return text
