"""Finds an object store's error code in an exception and its causes."""

from __future__ import annotations

from magicid.utils._causes import causes

ARCHIVED = "InvalidObjectState"
FREE_SPACE = "free some space or raise the quota, or choose another location"  # The advice for every full storage.


def response_code(error: BaseException) -> tuple[str, int]:
    """Return the error code and HTTP status of the server's response, or ("", 0) if there was none."""
    response = getattr(error, "response", None)
    if isinstance(response, dict):  # botocore
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode") or 0
        code = str(response.get("Error", {}).get("Code") or "")
        return code, int(status or (code if code.isdigit() else 0))
    status = str(getattr(error, "status", None) or getattr(error, "code", None))  # aiohttp, gcsfs
    return "", int(status) if status.isdigit() else 0


def code(error: BaseException) -> str:
    """Return the error code of an S3 server, such as `SlowDown`, or "" if there is none."""
    return next((server_code for cause in causes(error) if (server_code := response_code(cause)[0])), "")


def is_archived(error: BaseException) -> bool:
    """Return whether an object cannot be read until it is restored from a storage class such as Glacier."""
    return code(error) == ARCHIVED
