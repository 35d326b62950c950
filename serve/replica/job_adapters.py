"""Check that a job's adapters may still be used, and pin them in the replica's cache while the job runs."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from magicid.adapters import refusals
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.storage import join
from serve.replica.adapter_cache import AdapterCache, CacheFull
from serve.schema import Job

if TYPE_CHECKING:
    from serve.replica.metrics import EngineMetrics


class JobAdapters:
    """Loads a job's adapters and keeps them in the cache until they are released.

    Args:
        run: The absolute location of the run whose adapters are served.
        wait_s: How many seconds `acquire` waits for room in the cache before it checks again whether to give up.
    """

    def __init__(self, run: str, cache: AdapterCache, metrics: EngineMetrics, wait_s: float) -> None:
        self._run = run
        self._cache = cache
        self._metrics = metrics
        self._wait_s = wait_s
        self._released = threading.Event()

    def locations(self, job: Job) -> list[str]:
        """Return the folders of the job's adapters.

        They are derived from the run's current location, because the run may have moved since the job was accepted.
        """
        targets = [adapter.target for adapter in job.adapters]
        return [join(self._run, "adapters", str(target.identity_id), str(target.version)) for target in targets]

    def check_permission(self, job: Job) -> None:
        """Check that all of the job's adapters may still be used. This reads the storage even for cached adapters.

        Raises:
            IdentityError: A person withdrew consent or was deleted.
            AdapterError: An adapter was deleted or rejected, or lacks a required approval.
            StorageError: The storage did not respond.
        """
        for location in self.locations(job):
            refusals.check(location)

    def acquire(self, job: Job, should_give_up: Callable[[], bool]) -> list[LoraWeights]:
        """Check that the job's adapters may be used, then load, pin and return them.

        If the adapters of other jobs fill the cache, this waits for room.

        Raises:
            CacheFull: `should_give_up` returned true during the wait.
            IdentityError: A person withdrew consent or was deleted.
            AdapterError: An adapter was deleted or is damaged.
            StorageError: The storage did not respond.
        """
        locations = self.locations(job)
        if not locations:
            return []
        self.check_permission(job)
        while True:
            self._released.clear()
            try:
                loras = self._cache.acquire_all(locations)
            except CacheFull:
                if should_give_up():
                    raise
                self._released.wait(self._wait_s)
            else:
                self._metrics.cache(self._cache)
                further = zip(loras[1:], job.further, strict=True)  # the sampler scales the first adapter
                return [loras[0], *(lora.scaled(adapter.scale) for lora, adapter in further)]

    def release(self, job: Job) -> None:
        """Allow the cache to evict the adapters that `acquire` returned for this job."""
        for location in self.locations(job):
            self._cache.release(location)
        self._released.set()
