"""Polls all videos during a soak trial, to check that statuses only advance and that every video finishes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from serve.schema import COMPLETED, FAILED, IN_PROGRESS, QUEUED

_PAUSE_S = 0.2  # Seconds between polls. A key is limited to ten requests per second.
_RANK = {QUEUED: 0, IN_PROGRESS: 1, COMPLETED: 2, FAILED: 2}


class VideoPoller:
    """A thread that calls `get` for each video id repeatedly until that video has finished.

    Attributes:
        regressions: Descriptions of the polls at which a video's attempt, status or progress moved backwards.
    """

    def __init__(self, get: Callable[[str], dict[str, Any] | None]) -> None:
        self._get = get
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.seen: dict[str, dict[str, Any] | None] = {}
        self.regressions: list[str] = []
        self.polls = 0

    def add(self, video_id: str) -> None:
        """Start polling a video."""
        self.seen[video_id] = None

    def __enter__(self) -> VideoPoller:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(60)

    def open(self) -> list[str]:
        """Return the ids of the unfinished videos."""
        return [video_id for video_id, video in list(self.seen.items()) if video is None or _RANK[video["status"]] < 2]

    def attempts(self) -> int:
        """Return the highest number of attempts that any video needed."""
        return max((video["attempt"] for video in self.seen.values() if video), default=0)

    def until_done(self, timeout_s: float) -> None:
        """Wait until all videos have finished."""
        end = time.monotonic() + timeout_s
        while unfinished := self.open():
            assert time.monotonic() < end, f"not done: {[self.seen[video_id] for video_id in unfinished][:5]}"
            time.sleep(0.5)

    def _run(self) -> None:
        while not self._stop.is_set():
            for video_id in self.open():
                current = self._get(video_id)
                self.polls += 1
                if current is None:
                    continue
                before = self.seen[video_id]
                if before is not None and _progress_key(current) < _progress_key(before):
                    self.regressions.append(f"{before} -> {current}")
                self.seen[video_id] = current
                self._stop.wait(_PAUSE_S)
            self._stop.wait(_PAUSE_S)


def _progress_key(video: dict[str, Any]) -> tuple[int, int, int]:
    return video["attempt"], _RANK[video["status"]], video["progress"]
