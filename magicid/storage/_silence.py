"""The time limit for an object store that does not respond. `_s3` and `_gcs` apply it to every HTTP request.

The limit is on silence, not on duration, so a transfer of any size finishes. The clients' layers of retries would
multiply it. A silent request is therefore repeated below all of them, and then fails with an error that none retries.
"""

from __future__ import annotations

import errno
import math
import socket
import time
from collections.abc import Awaitable, Callable
from urllib.parse import unquote, urlsplit

from magicid.errors import StorageError
from magicid.utils._causes import causes

SILENCE_S = 15.0  # The longest time in which a request may transfer nothing.
ATTEMPTS = 4
# After a whole server was silent, requests fail at once for this long. Queued calls then do not wait one after another.
FAIL_FAST_S = 5.0
_UNSENT_BYTES = 1 << 17
_TCP_NOTSENT_LOWAT = 25  # From linux/tcp.h. Pythons built with old headers, such as conda's, lack the constant.
_last_response: dict[str, float] = {}  # monotonic times, by server
_fail_until: dict[str, float] = {}


class SilentStoreError(StorageError):
    """Raised when a store has responded to none of a request's attempts."""


async def repeat_while_silent[Response](url: str, send: Callable[[], Awaitable[Response]]) -> Response:
    """Return the response of `send`, repeating it after a timeout. Raises SilentStoreError if no attempt gets one."""
    address = urlsplit(url)
    started = time.monotonic()
    server = address.netloc.rpartition("@")[2]
    if started > _fail_until.get(server, -math.inf):
        for _ in range(ATTEMPTS):
            try:
                response = await send()
            except Exception as error:
                if not _is_timeout(error):
                    raise
            else:
                _last_response[server] = time.monotonic()
                return response
        if _last_response.get(server, -math.inf) < time.monotonic() - SILENCE_S * (ATTEMPTS - 1):
            _fail_until[server] = time.monotonic() + FAIL_FAST_S
    raise SilentStoreError(
        f"the storage at {server} does not respond to requests for {unquote(address.path)}",
        "check whether the storage is up and this machine can reach it, then run the same command again",
    ) from TimeoutError()  # `storage_errors` recognises an outage by its cause.


def limit_sending(connection: socket.socket) -> None:
    """Make Linux close a connection whose upload stalls. aiohttp's own limit starts only after the upload."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(1000 * SILENCE_S))
        # On a slow link, the time that megabytes wait in the kernel would count as the server's silence.
        connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _UNSENT_BYTES)


def _is_timeout(error: BaseException | None) -> bool:
    return any(
        isinstance(cause, TimeoutError) or getattr(cause, "errno", None) == errno.ETIMEDOUT
        for cause in causes(error, with_context=True)
    )
