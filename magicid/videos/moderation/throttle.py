"""Keeps one process's requests within a moderation service's limits."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from email.utils import mktime_tz, parsedate_tz

import httpx

from magicid.errors import ModerationUnavailable
from magicid.videos.moderation.turns import current_caller

_MIN_PAUSE_S = 1.0
_MAX_BACKOFF_S = 60.0
_MAX_PAUSE_S = 3600.0  # A wrong header or clock must not stop moderation for longer than this.
_ACTION = "raise the service's limit, or lower the setting moderation_frames"


class Throttle:
    """Limits parallel requests, and pauses all of them when the service asks for it. Thread-safe."""

    def __init__(self, max_parallel: int) -> None:
        self._slots = threading.Semaphore(max_parallel)
        self._lock = threading.Lock()
        self._resume_at = 0.0
        self._backoff_s = _MIN_PAUSE_S

    def send(self, request: Callable[[], httpx.Response], max_wait_s: float) -> httpx.Response:
        """Send a request when the service allows it, and repeat it after a 429 or an error with `Retry-After`.

        Raises:
            ModerationUnavailable: The service would not accept the request within `max_wait_s` seconds, or before the
                caller's deadline.
        """
        max_wait_s = current_caller().seconds_left(max_wait_s)
        deadline = time.monotonic() + max_wait_s
        if not self._slots.acquire(timeout=max_wait_s):
            problem = "too many checks are waiting for the moderation service"
            raise ModerationUnavailable(problem, "raise max_parallel in the policy if the service allows it")
        try:
            while True:
                self._wait_for_pause(deadline)
                response = request()
                if response.status_code != 429 and not (response.is_error and "retry-after" in response.headers):
                    self._backoff_s = _MIN_PAUSE_S
                    return response
                self._pause(_seconds(response.headers.get("retry-after", "")))
        finally:
            self._slots.release()

    def _wait_for_pause(self, deadline: float) -> None:
        while (pause_s := self._resume_at - time.monotonic()) > 0:
            if self._resume_at > deadline:
                problem = f"the moderation service accepts no requests for the next {math.ceil(pause_s)} s"
                raise ModerationUnavailable(problem, _ACTION)
            time.sleep(pause_s)

    def _pause(self, requested_s: float | None) -> None:
        with self._lock:
            now = time.monotonic()
            if requested_s is not None:
                self._resume_at = max(self._resume_at, now + min(max(_MIN_PAUSE_S, requested_s), _MAX_PAUSE_S))
            elif now >= self._resume_at:  # Requests that were rejected together count once.
                self._resume_at = now + self._backoff_s
                self._backoff_s = min(2 * self._backoff_s, _MAX_BACKOFF_S)


def _seconds(retry_after: str) -> float | None:
    """Convert a `Retry-After` value, which is a duration or an HTTP date, to seconds. Return None if it is neither."""
    try:
        date = parsedate_tz(retry_after)
        return mktime_tz(date) - time.time() if date else float(retry_after)
    except ValueError:
        return None
