"""The workers' side of the video queue: claiming jobs, renewing their leases and reporting their results.

A worker claims a job under a lease that it must renew. Each claim increases the job's fencing token (`fence`), and only
the worker with the newest token can complete or fail the job. The dispatcher reclaims jobs whose lease has expired.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Mapping
from typing import Any

import sqlalchemy as sa

from serve.database import Database
from serve.records import replica_versions, usage, verified
from serve.records.deletion import take_downs
from serve.records.fair_order import FAIR_ORDER, advance_share, charge_extra_work
from serve.records.job_rows import COST, NEEDS_RATING, NEEDS_STEERING, fetch_rows, lock_claimed, to_job, update
from serve.records.job_transitions import JobTransitions
from serve.schema import COMPLETED, FAILED, IN_PROGRESS, QUEUED, SOURCE_UNAVAILABLE, GenerationResult, Job
from serve.tables import jobs


def _first_queued(resident: Collection[str], prefetched: Collection[str] = (), workers: int = 0) -> sa.Select[Any]:
    """Return the query for the first job in the fair queue, with the preferences that `JobLeases.claim` describes."""
    # `start_tag` is the job's position in the fair queue, in the same unit as its cost.
    location = jobs.c.location
    advance = sa.case((location.in_(prefetched), COST * workers), (location.in_(resident), COST), else_=0)
    order = (jobs.c.start_tag - advance, *FAIR_ORDER) if resident or prefetched else FAIR_ORDER
    return sa.select(jobs).where(jobs.c.status == QUEUED, replica_versions.IS_SUPPORTED).order_by(*order).limit(1)


class JobLeases:
    """Assigns jobs to workers and records their progress and results.

    Each method runs as one transaction, so concurrent calls cannot both claim or end a job.

    Args:
        lease_s: A claim expires if it is not renewed for this many seconds.
        clock: Returns Unix seconds.
    """

    def __init__(
        self, database: Database, transitions: JobTransitions, lease_s: float, clock: Callable[[], float]
    ) -> None:
        self._database = database
        self._transitions = transitions
        self._lease_s = lease_s
        self._clock = clock

    def claim(
        self,
        worker: str,
        *,
        resident: Collection[str] = (),
        prefetched: Collection[str] = (),
        can_rate: bool = True,
        can_steer: bool = True,
        is_proven: bool = True,
        avoided: Collection[str] = (),
        only: Collection[str] | None = None,
    ) -> Job | None:
        """Assign the next queued job to this worker and return it. Return None if no suitable job is queued.

        Args:
            resident: The locations of the adapters in the worker's cache. A job whose first adapter is cached is
                preferred. It moves ahead in the fair queue by only its own cost, so no job starves.
            prefetched: The locations of the adapters that the worker has read for its `upcoming` job. Such a job moves
                ahead by its cost for each busy worker, because the other workers have prepared the jobs before it.
            can_rate: If false, jobs whose result depends on a face similarity score are left for other workers.
            can_steer: If false, jobs with steering are left for other workers.
            is_proven: If false, the worker's GPU may be the one on which a replica died without a report. A job's last
                attempt is then left for other workers while one of them is generating, unless it is also the first.
            avoided: The ids of jobs that are left for other workers.
            only: If it is not None, no jobs other than these are claimed.
        """
        now = self._clock()
        query = _first_queued(resident, prefetched, len(self.workers() | {worker}) if prefetched else 0)
        if not can_rate:
            query = query.where(~NEEDS_RATING)
        if not can_steer:
            query = query.where(~NEEDS_STEERING)
        if avoided:
            query = query.where(jobs.c.id.not_in(avoided))
        if only is not None:
            query = query.where(jobs.c.id.in_(only))
        if not is_proven:
            other = jobs.alias()
            others_work = sa.exists().where(other.c.status == IN_PROGRESS, other.c.worker != worker)
            query = query.where((jobs.c.attempt < max(2, self._transitions.max_attempts)) | ~others_work)
        with self._database.session() as connection:
            rows = fetch_rows(connection, query.with_for_update(skip_locked=True))
            if not rows:
                return None
            advance_share(connection, rows[0])
            values = {"status": IN_PROGRESS, "worker": worker, "started_at": now, "lease_until": now + self._lease_s}
            return to_job(update(connection, rows[0], **values, **replica_versions.claim_values(rows[0])))

    def upcoming(self, worker: str, *, resident: Collection[str] = ()) -> Job | None:
        """Predict the job that this worker claims next, without reserving it. Return None if the queue is too short.

        The workers are expected to become free in the order of their latest claims, so each predicts another job.
        """
        busy = sa.select(jobs.c.worker).where(jobs.c.status == IN_PROGRESS).group_by(jobs.c.worker)
        with self._database.reading() as connection:
            workers = list(connection.scalars(busy.order_by(sa.func.max(jobs.c.started_at), jobs.c.worker)))
            place = workers.index(worker) if worker in workers else 0
            rows = fetch_rows(connection, _first_queued(resident).offset(place))
            return to_job(rows[0]) if rows else None

    def heartbeat(self, worker: str, progress: dict[str, tuple[int, int]]) -> set[str]:
        """Renew the worker's leases and record its progress.

        Args:
            progress: Maps each job id to (the claim's fencing token, the percentage of steps done). Recorded progress
                never decreases.

        Returns:
            The ids of the jobs that the worker must stop, because they were cancelled, deleted or reassigned.
        """
        stop = set()
        with self._database.session() as connection:
            lease = self._clock() + self._lease_s
            for job_id, (fence, percent) in sorted(progress.items()):
                is_own_claim = (jobs.c.id == job_id, jobs.c.worker == worker, jobs.c.fence == fence)
                is_running = (jobs.c.status == IN_PROGRESS, jobs.c.cancel_requested.is_(False))
                highest = sa.case((jobs.c.progress < percent, percent), else_=jobs.c.progress)
                renewal = sa.update(jobs).where(*is_own_claim, *is_running).values(lease_until=lease, progress=highest)
                if connection.execute(renewal).rowcount == 0:
                    stop.add(job_id)
        return stop

    def record_moderation_wait(self, job_id: str, fence: int, waited_s: float) -> None:
        """Record that the finished clip of the caller's claim has waited `waited_s` seconds for moderation."""
        with self._database.session() as connection:
            if row := lock_claimed(connection, job_id, fence):
                update(connection, row, moderation_since=max(row["started_at"], self._clock() - waited_s))

    def record_gpu_time(self, seconds: Mapping[tuple[str, str], float]) -> None:
        """Add GPU time to the tenants' usage, even if the jobs that used it have failed or were deleted.

        Args:
            seconds: Maps (job id, tenant) to GPU-seconds. The tenant in the key is charged only if the job was deleted.
                Otherwise the tenant in the job's row is charged, because a removed tenant's jobs may have been moved to
                another tenant name.
        """
        query = sa.select(jobs.c.id, jobs.c.tenant).where(jobs.c.id.in_([job_id for job_id, _ in seconds]))
        with self._database.session() as connection:
            current = {row.id: row.tenant for row in connection.execute(query)}
            charges = [(current.get(job_id, tenant), used) for (job_id, tenant), used in seconds.items()]
            for tenant, used in sorted(charges):  # all workers lock the rows in the same order
                usage.add(connection, tenant, self._clock(), gpu_seconds=used)

    def complete(
        self,
        job_id: str,
        fence: int,
        *,
        video_uri: str,
        video_sha256: str,
        made: GenerationResult | None = None,
        gpu_seconds: float = 0.0,
    ) -> bool:
        """Mark a job as completed. Return False if the job was cancelled or the caller no longer holds it.

        The job fails instead if the photo or video from which it starts was taken down meanwhile. Its worker may have
        read that file before it was removed.

        Args:
            fence: The fencing token of the caller's claim.
            made: Which candidate clip was delivered, and its face similarity scores.
            gpu_seconds: GPU time of this attempt that was not passed to `record_gpu_time`.
        """
        values = {"progress": 100, "video_uri": video_uri, "video_sha256": video_sha256}
        return self._end_claimed(job_id, fence, gpu_seconds, COMPLETED, made, **values) == COMPLETED

    def fail(
        self,
        job_id: str,
        fence: int,
        code: str,
        *,
        made: GenerationResult | None = None,
        gpu_seconds: float = 0.0,
        blocked_category: str | None = None,
    ) -> bool:
        """Mark a job as failed with the error `code`. Return False if the caller no longer holds the job.

        If cancellation was requested, the error code is `cancelled` instead.

        Args:
            fence: The fencing token of the caller's claim.
            gpu_seconds: GPU time of this attempt that was not passed to `record_gpu_time`.
            blocked_category: The category for which moderation rejected the clip, if it did.
        """
        values = {"error_code": code, "blocked_category": blocked_category}
        return self._end_claimed(job_id, fence, gpu_seconds, FAILED, made, **values) == FAILED

    def release(self, job_id: str, fence: int, *, broken: bool = False) -> bool:
        """Return a running job to the queue, where it starts over. Return False if the caller no longer holds it.

        Args:
            fence: The fencing token of the caller's claim.
            broken: Whether the worker failed, possibly because of this job. If so, a job that has already had
                `max_attempts` attempts fails instead of being requeued.
        """
        with self._database.session() as connection:
            row = lock_claimed(connection, job_id, fence)
            if row is not None:
                self._transitions.requeue(connection, row, broken=broken)
            return row is not None

    def workers(self) -> set[str]:
        """Return the names of the workers that currently hold jobs."""
        with self._database.reading() as connection:
            holders = sa.select(jobs.c.worker).where(jobs.c.status == IN_PROGRESS).distinct()
            return set(connection.execute(holders).scalars())

    def reclaim(self, dead: Collection[str] = ()) -> list[Job]:
        """Requeue and return the jobs whose lease has expired. A job with no attempts left fails instead.

        Args:
            dead: Workers whose leases count as expired. If one of them is in fact alive, its claim is no longer valid,
                so it cannot deliver a result.
        """
        lapsed = sa.or_(jobs.c.lease_until < self._clock(), jobs.c.worker.in_(dead))
        with self._database.session() as connection:
            query = sa.select(jobs).where(jobs.c.status == IN_PROGRESS, lapsed).order_by(jobs.c.id)
            query = query.with_for_update(skip_locked=True)
            return [
                to_job(self._transitions.requeue(connection, row, broken=True)) for row in fetch_rows(connection, query)
            ]

    def _end_claimed(
        self, job_id: str, fence: int, gpu_seconds: float, status: str, made: GenerationResult | None, **values: Any
    ) -> str | None:
        """End a running job and record its usage. Return its final status, or None if the caller no longer holds it."""
        with self._database.session() as connection:
            row = lock_claimed(connection, job_id, fence)
            if row is None:
                return None
            if status == COMPLETED and take_downs.is_source_taken_down(connection, to_job(row), row["created_at"]):
                status = FAILED
                made = None
                values = {"error_code": SOURCE_UNAVAILABLE}
            values["made"] = dataclasses.asdict(made) if made else None
            job = to_job(self._transitions.end(connection, row, status, **values))
            videos = 1 if job.status == COMPLETED else 0
            work = videos * job.request.work * (job.made.candidates if job.made else 1)
            usage.add(connection, job.tenant, self._clock(), gpu_seconds=gpu_seconds, videos=videos, work=work)
            if job.made:
                verified.add(connection, job)
                charge_extra_work(connection, row, job.made.candidates - 1)
            return job.status
