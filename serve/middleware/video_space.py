"""Counts the videos that are in flight in one process, and the temporary disk space that they take.

Only the bytes that have arrived count, so a slow or stalled upload takes almost no room from other people.

Avoid slow imports here, because the Ray Serve proxy on every node loads this module.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from starlette.types import Send

from serve.middleware.refusal import RETRY_S, send_error

# These bound the connections and open files, and leave room for the API's other requests.
VIDEOS_PER_TENANT = 64
MAX_VIDEOS = 256
_TENANT_SHARE = 0.75  # of the disk space, so that one app cannot lock out the others


class NoRoom(Exception):
    """A video must be sent again later. Either its tenant's share or the whole process is full."""

    def __init__(self, message: str, *, is_tenant_limit: bool) -> None:
        super().__init__(message)
        self._is_tenant_limit = is_tenant_limit

    async def send_to(self, send: Send) -> None:
        """Send the error response."""
        status, code = (429, "rate_limit_exceeded") if self._is_tenant_limit else (503, "unavailable")
        await send_error(send, status, code, str(self), retry_after_s=RETRY_S)


@dataclass(eq=False)
class VideoInFlight:
    """A tenant's upload, and the bytes of it that have arrived."""

    tenant: str
    size: int = 0


class VideoSpace:
    """The room for videos in one event loop. A video that is alone always fits, whatever `max_bytes` is."""

    def __init__(self, max_bytes: float = math.inf) -> None:
        self._max_bytes = max_bytes
        self._videos: set[VideoInFlight] = set()

    def check(self, tenant: str, declared_bytes: int) -> None:
        """Raise NoRoom if a further video of this size would not fit now."""
        if sum(video.tenant == tenant for video in self._videos) >= VIDEOS_PER_TENANT:
            message = f"too many uploads are in flight: send at most {VIDEOS_PER_TENANT} videos at once"
            raise NoRoom(message, is_tenant_limit=True)
        if len(self._videos) >= MAX_VIDEOS:
            raise NoRoom("too many videos are being uploaded: retry later", is_tenant_limit=False)
        self._check_bytes(VideoInFlight(tenant, declared_bytes))

    @contextmanager
    def hold(self, tenant: str) -> Iterator[VideoInFlight]:
        """Count a video for as long as its file may exist."""
        video = VideoInFlight(tenant)
        self._videos.add(video)
        try:
            yield video
        finally:
            self._videos.remove(video)

    def grow(self, video: VideoInFlight, arrived_bytes: int) -> None:
        """Count further bytes of a video. Raises NoRoom if they do not fit."""
        video.size += arrived_bytes
        try:
            self._check_bytes(video)
        except NoRoom:
            video.size = 0  # Its file is about to be closed, and the other videos must not fail meanwhile.
            raise

    def _check_bytes(self, video: VideoInFlight) -> None:
        others = [other for other in self._videos if other is not video]
        own_bytes = sum(other.size for other in others if other.tenant == video.tenant)
        if own_bytes and own_bytes + video.size > _TENANT_SHARE * self._max_bytes:
            raise NoRoom("your videos in flight fill their share of the disk space: retry later", is_tenant_limit=True)
        all_bytes = sum(other.size for other in others)
        if all_bytes and all_bytes + video.size > self._max_bytes:
            raise NoRoom("the videos in flight fill the disk space for uploads: retry later", is_tenant_limit=False)
