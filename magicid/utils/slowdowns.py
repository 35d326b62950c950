"""Warnings that a process runs more slowly than planned. A job's driver finds them in its workers' logs."""

from __future__ import annotations

import logging

SLOWDOWN = "slower than planned: "
_log = logging.getLogger(__name__)


def warn_of_slowdown(message: str) -> None:
    """Log one line that says what is slower, and why."""
    _log.warning("%s%s", SLOWDOWN, message)
