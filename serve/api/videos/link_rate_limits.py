"""The rate limit of the viewers of signed links, which is separate from that of the tenant's API key.

Each API process counts in its own memory, so that viewers without a key cause no writes to the database.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

TENANT_FACTOR = 4  # All links of a tenant together may get this many times the requests of one video's links.
_MINUTE_S = 60.0


class LinkLimits:
    """Token buckets for each video and each tenant. A bucket holds one minute's worth of requests."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._used: dict[tuple[str, str], tuple[float, float]] = {}  # By bucket: the used tokens, and when counted.
        self._pruned_at = clock()

    def count_request(self, tenant: str, video_id: str, per_minute: int) -> tuple[int, float]:
        """Count a request for one of a tenant's videos, unless it exceeds a limit.

        Returns:
            How many more requests the video may get now, and 0.0 or the seconds until this request would be allowed.
        """
        limits = {(tenant, video_id): per_minute, (tenant, ""): TENANT_FACTOR * per_minute}
        with self._lock:
            now = self._clock()
            if now - self._pruned_at > _MINUTE_S:  # A bucket is full again after a minute, so it can be forgotten.
                self._used = {key: entry for key, entry in self._used.items() if now - entry[1] < _MINUTE_S}
                self._pruned_at = now
            tokens = {}
            for key, limit in limits.items():
                used, counted_at = self._used.get(key, (0.0, now))
                tokens[key] = limit - max(0.0, used - (now - counted_at) * limit / _MINUTE_S)
            wait_s = max((1 - tokens[key]) * _MINUTE_S / limit for key, limit in limits.items())
            if wait_s > 0:
                return 0, wait_s
            self._used |= {key: (limit - tokens[key] + 1, now) for key, limit in limits.items()}
            return int(min(tokens.values())) - 1, 0.0
