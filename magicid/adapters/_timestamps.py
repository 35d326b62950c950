"""Sends the requests for time stamps to an RFC 3161 authority, within its rate limit.

The c2pa library builds each request and verifies the reply, but its HTTP client sends no password, trusts no private
CA and hides `Retry-After`. So the library gets the address of a relay on loopback, which lasts for one signature.
"""

from __future__ import annotations

import functools
import logging
import math
import os
import secrets
import socketserver
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler

import httpx

from magicid.adapters.certificates import ProvenanceError
from magicid.errors import STAMPS_LIMITED, MagicIDError, SigningUnavailable, error_message
from magicid.storage import public_text
from magicid.utils import _proxies
from magicid.utils._backoff import Backoff

PASSWORD_VARIABLE = "MAGICID_TIMESTAMP_PASSWORD"
_TIMEOUT_S = 25.0  # The library gives up on the relay after 30 seconds.
_MAX_WAIT_S = 2.0  # A longer pause is left to the caller, which may have to check consent or to stop.
_THREAD_NAME = "time-stamp relay"
_CHECK_URL = "check the authority's URL, and that every node can reach it"
_CHECK_PASSWORD = f"check the user in the authority's URL, and the password there or in {PASSWORD_VARIABLE}"
_RAISE_LIMIT = "if videos keep waiting, use an authority with a higher limit"

# httpx logs each request's URL, whose query may hold an access token.
logging.getLogger("httpx").addFilter(lambda record: record.threadName != _THREAD_NAME)


class Authority:
    """A time-stamp authority, which is not contacted during the pause after a failure. Thread-safe."""

    def __init__(self, url: str) -> None:
        self._url = httpx.URL(url)
        self._backoff = Backoff()
        self._failure = SigningUnavailable("", "")

    def stamp(self, sign: Callable[[str], bytes]) -> bytes:
        """Return the result of `sign`, which must ask the URL that it gets for one stamp.

        Raises:
            SigningUnavailable: The authority returned no valid stamp, or its pause has not ended.
            ProvenanceError: `sign` failed before it asked for the stamp.
        """
        if self._backoff.seconds_left <= _MAX_WAIT_S:
            time.sleep(self._backoff.seconds_left)
        if self._backoff.seconds_left:
            raise self._outage()
        with _relay(self._request) as relay:
            try:
                signed = sign(relay.url)
            except ProvenanceError as error:
                if not relay.was_asked:
                    raise
                self._record_failure(relay.error or error)
                raise self._outage() from None
        self._backoff.relax()
        return signed

    def _request(self, query: bytes) -> bytes:
        _proxies.require_usable()
        user = self._url.username
        response = httpx.post(
            self._url.copy_with(userinfo=b""),
            content=query,
            headers={"Content-Type": "application/timestamp-query"},
            auth=(user, self._url.password or os.environ.get(PASSWORD_VARIABLE, "")) if self._url.userinfo else None,
            timeout=_TIMEOUT_S,
            follow_redirects=True,
        )
        return response.raise_for_status().content

    def _record_failure(self, error: Exception) -> None:
        status = retry_after = None
        if isinstance(error, httpx.HTTPStatusError):
            status = error.response.status_code
            retry_after = error.response.headers.get("Retry-After")
            cause = f"it returned {status} {httpx.codes.get_reason_phrase(status)}"
            action = {401: _CHECK_PASSWORD, 403: _CHECK_PASSWORD, 429: _RAISE_LIMIT}.get(status, _CHECK_URL)
        elif isinstance(error, MagicIDError):
            cause = error.problem
            action = _CHECK_URL if isinstance(error, ProvenanceError) else error.action
        else:
            cause = error_message(error)
            action = _proxies.with_advice(str(self._url), _CHECK_URL, error)
        failure = SigningUnavailable(f"the time-stamp authority did not stamp the signature: {cause}", action)
        failure.code = STAMPS_LIMITED if status == httpx.codes.TOO_MANY_REQUESTS else ""
        self._failure = failure
        self._backoff.pause(retry_after or "")

    def _outage(self) -> SigningUnavailable:
        """Return a new error for the last failure, because several threads may raise it."""
        failure = self._failure
        pause_s = self._backoff.seconds_left
        problem = f"{public_text(failure.problem)}; it is asked again in {math.ceil(pause_s)} s"
        error = SigningUnavailable(problem, failure.action)
        error.code = failure.code
        error.retry_after_s = pause_s
        return error


@functools.cache
def authority_at(url: str) -> Authority:
    """Return this process's one client for an authority, so that all of its signatures share the pauses."""
    return Authority(url)


class _Relay(socketserver.TCPServer):
    """Forwards one request. Its random path keeps other local programs from using the authority's password."""

    def __init__(self, forward: Callable[[bytes], bytes]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.forward = forward
        self.path = f"/{secrets.token_hex(16)}"
        self.url = f"http://127.0.0.1:{self.server_address[1]}{self.path}"
        self.was_asked = False
        self.error: Exception | None = None


class _Handler(BaseHTTPRequestHandler):
    server: _Relay
    timeout = _TIMEOUT_S

    def do_POST(self) -> None:
        if self.path != self.server.path:
            return
        if self.server.was_asked:  # c2pa may repeat its request if the authority responds slowly.
            self._reject()
            return
        self.server.was_asked = True
        try:
            reply = self.server.forward(self.rfile.read(int(self.headers["Content-Length"])))
        except Exception as error:  # The signing thread reports it. Even a missing CA bundle raises here.
            self.server.error = error
            self._reject()
            return
        self.send_response_only(httpx.codes.OK)
        self.send_header("Content-Type", "application/timestamp-reply")
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)

    def _reject(self) -> None:
        """Respond with a client error. After a closed connection, c2pa retries regardless of the authority's pause."""
        self.send_response_only(httpx.codes.BAD_REQUEST)
        self.send_header("Content-Length", "0")
        self.end_headers()


@contextmanager
def _relay(forward: Callable[[bytes], bytes]) -> Iterator[_Relay]:
    relay = _Relay(forward)

    def serve() -> None:
        with relay:
            relay.serve_forever(poll_interval=0.05)

    threading.Thread(target=serve, name=_THREAD_NAME, daemon=True).start()
    try:
        yield relay
    finally:  # `shutdown` waits for the request, which an authority can draw out.
        threading.Thread(target=relay.shutdown, daemon=True).start()
