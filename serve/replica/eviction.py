"""Removes the adapters and face embeddings of people who were deleted or withdrew consent from a replica's memory.

Every job checks its adapters' permission by itself, so they cannot be used in the meantime.

The embeddings are cached by the `Judge`, which scores a clip's face similarity. The sampler keeps its own copies of
adapters, so these are cleared after an eviction too.
"""

from __future__ import annotations

import threading
from contextlib import suppress

from magicid.adapters import refusals
from magicid.errors import AdapterError, IdentityError, StorageError
from magicid.videos._generation.adapter_loading import AdapterLoader
from magicid.videos._generation.likeness import Judge
from magicid.videos._generation.sampler import BatchSampler
from serve.replica.adapter_cache import AdapterCache
from serve.replica.optional_model import ModelUnavailable, OptionalModel
from serve.replica.ranks.channel import RankFailure

PERIOD_S = 60.0
# Checking one adapter in every period costs about $1 a month on S3, so only a few stay cached without being used.
IDLE_S = 1800.0
MAX_IDLE_ADAPTERS = 8


def keep_evicting(
    cache: AdapterCache,
    sampler: BatchSampler,
    judge: OptionalModel[Judge],
    turn: threading.Lock,
    stop: threading.Event,
    loader: AdapterLoader | None = None,
) -> None:
    """Check the caches every `PERIOD_S` seconds until `stop` is set. Holding `turn` pauses the sampler."""
    cleared = 0
    while not stop.wait(PERIOD_S):
        cache.evict_idle(IDLE_S, keep=MAX_IDLE_ADAPTERS)
        for location in cache.resident() | (loader.prefetched() if loader else set()):
            try:
                refusals.check(location)
            except AdapterError, IdentityError:
                cache.evict(location)
                if loader:
                    loader.discard(location)
            except StorageError:  # The next round checks it again.
                continue
        with suppress(ModelUnavailable):
            if loaded := judge.get():
                loaded.evict_stale()
        # This includes adapters that were evicted to make room, whose permission is no longer checked.
        if (evictions := cache.stats.evictions) > cleared:
            with turn, suppress(RankFailure):  # The channel has reported it.
                sampler.clear_adapters()
            cleared = evictions
