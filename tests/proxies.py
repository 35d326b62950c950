"""Keeps the user's proxy variables from the tests, whose servers and separate hosts are all on this machine."""

from __future__ import annotations

import os

from magicid.errors import MagicIDError
from magicid.utils import _proxies


def keep_only_for_downloads() -> None:
    """Remove every proxy variable except a usable one for HTTPS, through which some tests download models."""
    _remove("http", "all")
    try:
        _proxies.require_usable()
    except MagicIDError:
        _remove("https")


def _remove(*schemes: str) -> None:
    for name in _proxies.variables(*schemes):
        del os.environ[name]
