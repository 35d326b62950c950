"""A size-limited in-memory cache of adapters.

Concurrent requests for the same adapter load it only once. Adapters that are in use are never evicted.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field

from magicid.errors import AdapterError
from magicid.models.backbones.mixed_lora import LoraWeights


class CacheFull(AdapterError):
    """Adapters in use fill the whole cache. Space becomes free when a video ends."""


@dataclass(frozen=True)
class CacheStats:
    """The cache's counters since it was created, and its current size.

    Attributes:
        hits: Acquisitions that started no load, including those that waited for another thread's load.
        misses: Loads that were started.
        bytes: The total size of the cached adapters.
    """

    hits: int
    misses: int
    evictions: int
    bytes: int


@dataclass
class _Entry:
    loaded: Future[LoraWeights] = field(default_factory=Future)
    users: int = 0
    nbytes: int = 0  # 0 while loading
    released_at: float = 0.0  # in monotonic seconds


class AdapterCache:
    """A thread-safe LRU cache of adapters that never evicts an adapter in use.

    Args:
        load: Loads the adapter at a location. It runs outside the cache's lock, and threads that need the same adapter
            share one call.
        max_bytes: The size limit. The adapters of a single video may exceed it.
    """

    def __init__(self, load: Callable[[str], LoraWeights], max_bytes: int) -> None:
        self._load = load
        self._max_bytes = max_bytes
        self._lock = threading.Lock()
        self._entries: OrderedDict[str, _Entry] = OrderedDict()  # least recently used first
        self._hits = self._misses = self._evictions = 0

    def acquire_all(self, locations: Sequence[str]) -> list[LoraWeights]:
        """Load and pin all adapters of one video. They may exceed `max_bytes` if no other adapter is in use.

        If one adapter cannot be acquired, the others are released before the error is raised. This prevents a deadlock
        in which two videos each hold a part of the cache.
        """
        loras: list[LoraWeights] = []
        try:
            for location in locations:
                loras.append(self.acquire(location, same_video=locations))
        except BaseException:
            for location in locations[: len(loras)]:
                self.release(location)
            raise
        return loras

    def acquire(self, location: str, *, same_video: Collection[str] = ()) -> LoraWeights:
        """Return the adapter at a location and pin it in memory until `release`. Blocks until the adapter has loaded.

        Args:
            same_video: The locations of the other adapters that the same video uses.

        Raises:
            CacheFull: This adapter and the adapters that other videos are using would together exceed `max_bytes`.
            Exception: Any error that `load` raises. All waiting threads receive it, and the next call loads again.
        """
        with self._lock:
            entry = self._entries.get(location)
            must_load = entry is None
            if entry is None:
                entry = self._entries[location] = _Entry()
                self._misses += 1
            else:
                self._hits += 1
            entry.users += 1
            self._entries.move_to_end(location)
        if must_load:
            self._fill(location, entry, same_video)
        return entry.loaded.result()

    def _fill(self, location: str, entry: _Entry, same_video: Collection[str]) -> None:
        try:
            lora = self._load(location)
            with self._lock:
                self._make_room(location, lora.nbytes, same_video)
                entry.nbytes = lora.nbytes
        except BaseException as error:
            with self._lock:
                del self._entries[location]
            entry.loaded.set_exception(error)
        else:
            entry.loaded.set_result(lora)

    def _make_room(self, location: str, nbytes: int, same_video: Collection[str]) -> None:
        """Evict unused adapters, least recently used first, until `nbytes` more bytes fit."""
        held = {name: entry for name, entry in self._entries.items() if entry.nbytes}
        in_use = sum(entry.nbytes for entry in held.values() if entry.users)
        others = [name for name, entry in held.items() if entry.users and name not in same_video]
        if others and in_use + nbytes > self._max_bytes:
            raise CacheFull(
                f"adapter {location} needs {nbytes} bytes, and {in_use} of {self._max_bytes} are in use",
                "wait until a video ends, or raise cache_bytes",
            )
        total = sum(entry.nbytes for entry in held.values())
        for name, entry in held.items():
            if total + nbytes <= self._max_bytes:
                break
            if not entry.users:
                del self._entries[name]
                self._evictions += 1
                total -= entry.nbytes

    def release(self, location: str) -> None:
        """Unpin an adapter after one `acquire`. It can be evicted once all of its users have released it.

        Raises ValueError if the adapter is not in use.
        """
        with self._lock:
            entry = self._entries.get(location)
            if entry is None or not entry.users:
                raise ValueError(f"adapter {location} is not in use")
            entry.users -= 1
            entry.released_at = time.monotonic()

    def evict(self, location: str) -> None:
        """Remove an adapter from the cache, unless it is in use."""
        with self._lock:
            if location in self._entries and not self._entries[location].users:
                del self._entries[location]
                self._evictions += 1

    def evict_idle(self, idle_s: float, keep: int) -> None:
        """Remove the adapters that were not used for `idle_s` seconds, except for the `keep` most recently used."""
        with self._lock:
            older = list(self._entries.items())[: max(0, len(self._entries) - keep)]
        for location, entry in older:
            if time.monotonic() - entry.released_at >= idle_s:
                self.evict(location)

    def resident(self) -> set[str]:
        """Return the locations of the adapters in memory."""
        with self._lock:
            return {location for location, entry in self._entries.items() if entry.nbytes}

    @property
    def stats(self) -> CacheStats:
        """The current counters and size."""
        with self._lock:
            held = sum(entry.nbytes for entry in self._entries.values())
            return CacheStats(self._hits, self._misses, self._evictions, held)
