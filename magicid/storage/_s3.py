"""Adds a timeout and retries for stalled requests to s3fs.

`_silence` defines the limits. Importing this module needs the extra `s3`.
"""

from __future__ import annotations

import socket
from typing import Any

from aiobotocore.httpsession import AIOHTTPSession

from magicid.storage import _silence

_MAX_CONNECTIONS = 256  # With botocore's 10, requests would wait for a connection, and that wait has no limit.


def client_options(configured: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of the file system. The `configured` ones, from fsspec's configuration, take precedence."""
    config = configured.get("config_kwargs") or {}
    defaults = {
        "connect_timeout": _silence.SILENCE_S,
        "read_timeout": _silence.SILENCE_S,
        "max_pool_connections": _MAX_CONNECTIONS,
        "http_session_cls": _Session,
    }
    connector = {"socket_factory": _open_socket} | config.get("connector_args", {})
    return {"config_kwargs": defaults | config | {"connector_args": connector}}


class _Session(AIOHTTPSession):
    async def send(self, request: Any) -> Any:
        request.headers.pop("Expect", None)  # aiohttp waits for "100 Continue" without a limit. It is not signed.
        send_once = super().send

        async def attempt() -> Any:
            request.reset_stream()
            return await send_once(request)

        return await _silence.repeat_while_silent(request.url, attempt)


def _open_socket(address: tuple[Any, ...]) -> socket.socket:
    connection = socket.socket(*address[:3])
    _silence.limit_sending(connection)
    return connection
