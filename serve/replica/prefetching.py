"""Reads the adapters of a replica's next job while its batch is full, so that the GPU does not wait for the storage.

The job stays in the queue, where any replica can claim it. Its permission is checked before the read, and again when it
is claimed.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import suppress

from magicid.errors import MagicIDError
from magicid.videos._generation.adapter_loading import AdapterLoader
from serve.logs import describe
from serve.records.jobs import JobStore
from serve.replica.adapter_cache import AdapterCache
from serve.replica.claims import Claims
from serve.replica.job_adapters import JobAdapters
from serve.replica.own_gpu import OUTAGE

PERIOD_S = 0.5  # A busy replica looks at the queue this often. An idle one does not look at all.
_log = logging.getLogger("magicid.serve")


class Prefetcher:
    """Keeps the uncached adapters of one upcoming job in the loader's host memory.

    Args:
        worker: The worker's name in the database.
        claim_lock: The lock under which the worker moves a job from the queue to `claims`.
        is_full: Returns whether the worker has no room for another job.
    """

    def __init__(
        self,
        worker: str,
        jobs: JobStore,
        claims: Claims,
        adapters: JobAdapters,
        cache: AdapterCache,
        loader: AdapterLoader,
        claim_lock: threading.Lock,
        is_full: Callable[[], bool],
    ) -> None:
        self._worker = worker
        self._jobs = jobs
        self._claims = claims
        self._adapters = adapters
        self._cache = cache
        self._loader = loader
        self._claim_lock = claim_lock
        self._is_full = is_full
        self._attempted_job_id = ""

    def run(self, stop: threading.Event) -> None:
        """Follow the queue until `stop` is set."""
        while not stop.wait(PERIOD_S):
            try:
                with suppress(MagicIDError, *OUTAGE):  # The job's own attempt reports these errors.
                    self._update()
            except Exception as error:
                _log.warning("the next job's adapters could not be prefetched", extra={"error": describe(error)})

    def _update(self) -> None:
        with self._claim_lock:
            held = [claim.job for claim in self._claims.held().values()]
            if not held and not self._loader.prefetched():
                return
            resident = self._cache.resident()
            upcoming = self._jobs.leases.upcoming(self._worker, resident=resident)
        wanted = {location for job in (*held, upcoming) if job for location in self._adapters.locations(job)} - resident
        for location in self._loader.prefetched() - wanted:
            self._loader.discard(location)

        if upcoming is None or upcoming.id != self._attempted_job_id:
            self._attempted_job_id = ""
        # A claimed job that is still loading needs the storage and the CPU first.
        is_loading = any(not claim.is_prepared for claim in self._claims.held().values())
        if upcoming is None or self._attempted_job_id or is_loading or not self._is_full():
            return
        self._attempted_job_id = upcoming.id  # A denied job must not be checked in every period.
        if missing := [location for location in self._adapters.locations(upcoming) if location not in resident]:
            self._adapters.check_permission(upcoming)
            for location in missing:
                self._loader.prefetch(location)
