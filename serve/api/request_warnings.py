"""Warnings about requests that are probably mistaken, but that stay valid because released clients may send them."""

from __future__ import annotations

import re
from collections import Counter
from urllib.parse import quote

from fastapi import Request
from fastapi.dependencies.models import Dependant

METADATA_ENTRY = re.compile(r"metadata\[(.*)\]", re.DOTALL)
_CACHE_KEY = "v"  # The endpoint adds this parameter to the URLs of images, only for browsers' caches.
# Proxies reject large response headers.
_MAX_NAMES = 10
_MAX_NAME_LENGTH = 60


def warn(request: Request, message: str) -> None:
    """Add an ASCII message to the response's `x-magicid-warning` header."""
    request.scope["state"].setdefault("warnings", []).append(message)


async def check_query(request: Request) -> None:
    """Warn about the query parameters that the request's route ignores."""
    counts = Counter(name for name, _ in request.query_params.multi_items() if name != _CACHE_KEY)
    if not counts:
        return
    known = _parameter_names(request.scope["route"].dependant)
    if "metadata" in known:
        known.update(filter(METADATA_ENTRY.fullmatch, counts))
    if unknown := [name for name in counts if name not in known]:
        warn(request, f"unknown query parameters were ignored: {_format_names(unknown)}")
    if repeated := [name for name, count in counts.items() if count > 1 and name in known]:
        warn(request, f"only the last value of these query parameters was used: {_format_names(repeated)}")


def _parameter_names(dependant: Dependant) -> set[str]:
    return {field.alias for field in dependant.query_params}.union(*map(_parameter_names, dependant.dependencies))


def _format_names(names: list[str]) -> str:
    text = ", ".join(quote(name, safe="[]")[:_MAX_NAME_LENGTH] or '""' for name in names[:_MAX_NAMES])
    return text if len(names) <= _MAX_NAMES else f"{text} and {len(names) - _MAX_NAMES} more"
