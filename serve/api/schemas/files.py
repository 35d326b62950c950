"""The OpenAPI schemas of request and response bodies that are files."""

from __future__ import annotations

from typing import Any

FILE = {"type": "string", "format": "binary"}


def file_content(*media_types: str) -> dict[str, Any]:
    """Return the `content` of a response that is a file of one of these media types."""
    # openapi-python-client returns the bytes of a response only if the schema lists application/octet-stream.
    return {media_type: {"schema": FILE} for media_type in (*media_types, "application/octet-stream")}
