"""Joins paths and URLs, and removes credentials from URLs before they are displayed or logged."""

from __future__ import annotations

import posixpath
import re
from pathlib import Path

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://[^\s<>\"]+")
# A URL's credentials: up to the last @ before the host, or up to the first @ if the password contains a slash.
_USER_INFO = re.compile(r"(://)(?:[^/?#]*@|[^/?#@:]*:(?!\d+(?:[/?#]|$))[^@]*@)")


def join(base: str | Path, *parts: str) -> str:
    """Join a location and relative parts with '/', for paths and URLs alike."""
    return posixpath.join(str(base).rstrip("/") or "/", *parts)


def public_name(location: str | Path) -> str:
    """Return a location in a form that is safe to show or log, by removing a URL's credentials, query and fragment."""
    name = str(location)
    return re.split(r"[?#]", _USER_INFO.sub(r"\1", name))[0] if "://" in name else name


def public_text(text: str) -> str:
    """Remove the credentials, query and fragment from every URL in a text, such as another library's error message."""

    def redact(match: re.Match[str]) -> str:
        url = match.group()
        bare = url.rstrip("'`)]},;:.")  # punctuation around the URL
        return public_name(bare) + url[len(bare) :]

    return _URL.sub(redact, text)
