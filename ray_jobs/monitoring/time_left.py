"""Estimates a stage's remaining time from the moments at which each of its workers finished items."""

from __future__ import annotations

import heapq
import statistics
from collections import defaultdict, deque
from itertools import pairwise

_KEPT_REPORTS = 200  # per worker; a window of time would be empty for slow items
_SILENT_GAPS = 3  # a worker counts as lost when it has been silent for this many times its longest pause
_MIN_SILENCE_S = 30.0  # but never sooner, because saving a checkpoint takes longer than many fast steps
_REUSE_FACTOR = 30  # items that were this many times faster than the next one came from storage


class _Pace:
    """The recent reports of one worker. The time before its first item includes its start, and is not used."""

    def __init__(self) -> None:
        self.times: deque[float] = deque(maxlen=_KEPT_REPORTS)
        self.counts: deque[int] = deque(maxlen=_KEPT_REPORTS)
        self.seconds_per_item = 0.0  # 0 until it is known
        self.lost_at = 0.0

    def add(self, at: float, items: int) -> None:
        self.times.append(at)
        self.counts.append(items + (self.counts[-1] if self.counts else 0))
        if at > self.times[0]:
            # Unlike the difference between two reports, a fitted line is also right when items arrive in bursts.
            self.seconds_per_item = 1 / statistics.linear_regression(self.times, self.counts).slope
            longest_gap = max(later - earlier for earlier, later in pairwise(self.times))
            self.lost_at = at + max(_MIN_SILENCE_S, _SILENT_GAPS * longest_gap)

    def forget_reused_items(self, next_at: float) -> None:
        """Keep only the last report if the earlier items needed no work, as the stored clips of a resumed stage."""
        if self.seconds_per_item and next_at - self.times[-1] > _REUSE_FACTOR * self.seconds_per_item:
            while len(self.times) > 1:
                self.times.popleft()
                self.counts.popleft()


class TimeLeft:
    """Predicts when a stage ends if each worker takes the next item as soon as it is free. Times are in seconds.

    Attributes:
        items: the number of finished items that were reported.
    """

    def __init__(self) -> None:
        self.items = 0
        self._paces: defaultdict[str, _Pace] = defaultdict(_Pace)

    @property
    def workers(self) -> int:
        """The number of workers that have reported."""
        return len(self._paces)

    def add(self, at: float, items: int = 1, worker: str = "") -> None:
        """Record that a worker has finished one or more further items. Without `worker`, all workers count as one."""
        self.items += items
        if worker:  # Otherwise, fast items may be the simultaneous ones of several workers.
            self._paces[worker].forget_reused_items(at)
        self._paces[worker].add(at, items)

    def seconds(self, remaining: int, now: float) -> float | None:
        """Return the time for `remaining` items, including the running ones. Return None if it is unknown."""
        workers = self._active_workers(now)
        if not workers or remaining <= 0:
            return None
        # Each entry is (the time at which the worker starts an item, its seconds per item).
        starts = [(max(last - now, -period), period) for last, period in workers]
        # Only the last items are simulated, because a batch may have a million.
        skipped_s = max(0, remaining - 2 * len(starts)) / sum(1 / period for _, period in starts)
        remaining -= sum(int(skipped_s / period) for _, period in starts)
        starts = sorted((start + int(skipped_s / period) * period, period) for start, period in starts)
        end = 0.0
        for _ in range(remaining):
            start, period = starts[0]
            heapq.heapreplace(starts, (start + period, period))
            end = max(end, start + period)
        return end or None

    def stalled_seconds(self, now: float) -> float:
        """Return the time since the last item if all workers have been silent for unusually long, and otherwise 0."""
        latest = max(self._paces.values(), key=lambda pace: pace.times[-1], default=None)
        if latest is None or not latest.seconds_per_item or self._active_workers(now):
            return 0.0
        return now - latest.times[-1]

    def _active_workers(self, now: float) -> list[tuple[float, float]]:
        """Return each worker's latest report and seconds per item. A new worker is assumed to be like the others."""
        paces = self._paces.values()
        known = [(pace.times[-1], pace.seconds_per_item) for pace in paces if now < pace.lost_at]
        if not known:
            return []
        typical = statistics.median(period for _, period in known)
        new = [pace.times[-1] for pace in paces if not pace.seconds_per_item]
        return known + [(last, typical) for last in new if now - last < _SILENT_GAPS * typical]
