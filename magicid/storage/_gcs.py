"""Adds a timeout and retries for stalled requests to gcsfs, which has no such timeout of its own.

`_silence` defines the limits. Importing this module needs the extra `gcs`.
"""

from __future__ import annotations

from typing import Any

import aiohttp

from magicid.storage import _silence


def client_options(configured: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of the file system. The `configured` ones, from fsspec's configuration, take precedence."""
    defaults = {
        "requests_timeout": aiohttp.ClientTimeout(sock_connect=_silence.SILENCE_S, sock_read=_silence.SILENCE_S),
        "retry_timeout": _silence.SILENCE_S,  # for the gRPC calls that ask for a bucket's kind
    }
    session = {"request_class": _Request, "middlewares": (_repeat_while_silent,)}
    return defaults | configured | {"session_kwargs": session | (configured.get("session_kwargs") or {})}


class _Request(aiohttp.ClientRequest):
    async def send(self, conn: aiohttp.connector.Connection) -> aiohttp.ClientResponse:
        if conn.transport and (connection := conn.transport.get_extra_info("socket")):
            _silence.limit_sending(connection)
        return await super().send(conn)


async def _repeat_while_silent(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    return await _silence.repeat_while_silent(str(request.url), lambda: handler(request))
