"""Measures the GPU time of a replica's videos and adds it to their tenants' usage."""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from sqlalchemy.exc import SQLAlchemyError

from magicid.errors import StorageError
from serve.logs import describe
from serve.records.jobs import JobStore
from serve.schema import Job

_log = logging.getLogger("magicid.serve")


class GpuTime:
    """Accumulates each job's GPU time as it is used, so that failed and cancelled videos are charged too.

    It is thread-safe.

    Args:
        gpus: The number of GPUs that the replica occupies; a replica without a GPU counts as one.
    """

    def __init__(self, jobs: JobStore, gpus: float) -> None:
        self._jobs = jobs
        self._gpus = gpus
        self._unsaved: defaultdict[tuple[str, str], float] = defaultdict(float)  # by (job id, tenant)
        self._by_attempt: dict[tuple[str, int], float] = {}  # by (job id, fence), while the attempt is held
        self._waived: set[tuple[str, int]] = set()
        self._running: list[Sequence[Job]] = []
        self._lock = threading.Lock()
        self._saving = threading.Lock()

    @contextmanager
    def shared_by(self, jobs: Sequence[Job]) -> Iterator[None]:
        """Time the `with` block and charge an equal share to each of these jobs, even if the block raises."""
        started = time.perf_counter()
        with self._lock:
            self._running.append(jobs)
        try:
            yield
        finally:
            seconds = self._gpus * (time.perf_counter() - started)
            with self._lock:
                self._running.remove(jobs)
                for job in jobs:
                    if (job.id, job.fence) not in self._waived:
                        self._unsaved[job.id, job.tenant] += seconds / len(jobs)
                    if (job.id, job.fence) in self._by_attempt:
                        self._by_attempt[job.id, job.fence] += seconds / len(jobs)

    def open_attempt(self, job: Job) -> None:
        """Start to add up an attempt's time, so that it can be waived."""
        with self._lock:
            self._by_attempt[job.id, job.fence] = 0.0

    def close_attempt(self, job: Job) -> None:
        """Make the charge for an attempt final."""
        with self._lock:
            self._by_attempt.pop((job.id, job.fence), None)

    def waive(self, job: Job) -> None:
        """Refund an attempt that is repeated after a failure, including a call that is still running."""
        with self._lock:
            self._waived.add((job.id, job.fence))
            if seconds := self._by_attempt.pop((job.id, job.fence), 0.0):
                self._unsaved[job.id, job.tenant] -= seconds

    def running(self) -> set[str]:
        """Return the ids of the jobs for which the GPU is computing now, even if they were cancelled meanwhile."""
        with self._lock:
            return {job.id for jobs in self._running for job in jobs}

    def save(self) -> None:
        """Write the accumulated GPU time to the database. If the database is unavailable, the next call writes it."""
        with self._saving:
            with self._lock:
                seconds = self._unsaved
                self._unsaved = defaultdict(float)
            if not seconds:
                return
            try:
                self._jobs.leases.record_gpu_time(seconds)
            except (StorageError, SQLAlchemyError) as error:
                _log.warning("GPU time could not be recorded and is kept for later", extra={"error": describe(error)})
                self._add(seconds)

    def _add(self, seconds: dict[tuple[str, str], float]) -> None:
        with self._lock:
            for key, used in seconds.items():
                self._unsaved[key] += used
