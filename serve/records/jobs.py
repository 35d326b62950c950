"""The queue of video jobs, stored in the database.

A request that is recognized as a retry does not create a second job. Jobs are ordered fairly across tenants. A worker
claims a job under a lease that it must renew. Each claim increases the job's fencing token (`fence`), and only the
worker with the newest token can complete or fail the job.

queued --claim--> in_progress --complete, fail--> completed | failed
   ^  `--cancel--> failed         |
   `------- release, reclaim -----'
"""

from __future__ import annotations

import dataclasses
import math
import re
import secrets
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

import sqlalchemy as sa

from magicid.errors import MagicIDError
from serve.database import Database
from serve.records import lineages, queue_statistics, replica_versions, usage, verified
from serve.records.budget import check_budget
from serve.records.deletion import personal_data, removals, take_downs
from serve.records.fair_order import (
    COUNT_BEFORE,
    FAIR_ORDER,
    JOB_AND_POSITION,
    advance_share,
    charge_extra_work,
    overtake,
    start_tag,
)
from serve.records.job_limits import check_capacity
from serve.records.job_rows import (
    BY_AGE,
    COST,
    NEEDS_RATING,
    NEEDS_STEERING,
    enqueue_webhook,
    fetch_rows,
    find_duplicate,
    has_identity,
    lock_claimed,
    of_identity,
    owners_of,
    takes_of,
    to_job,
    update,
)
from serve.records.queue_statistics import OpenWork, TenantQueue
from serve.records.rejected_attempts import RejectedAttempts
from serve.records.verified import VerificationCounts
from serve.records.video_filter import VideoFilter
from serve.schema import (
    ATTEMPTS_EXHAUSTED,
    CANCELLED,
    COMPLETED,
    FAILED,
    IN_PROGRESS,
    OPEN,
    QUEUED,
    SOURCE_UNAVAILABLE,
    GenerationResult,
    Job,
    ScaledTarget,
    Target,
    VideoRequest,
)
from serve.tables import audit, jobs

_TAKES_APART_S = 1e-6  # Offsets the creation times of one request's takes, so that they keep their order.
_ID = re.compile(r"video_[0-9a-f]{32}")

Jobs = list[Job]  # Inside JobStore, `list` names a method, so annotations use this alias.
JobHook = Callable[[sa.Connection, Job], object]


class NotFound(MagicIDError):
    """The video does not exist or belongs to another tenant. The message does not reveal which."""


class JobStore:
    """Stores the video jobs in the database.

    Each method runs as one transaction, so its result is durable and concurrent calls cannot both claim or end a job.

    Passing None as a method's `tenant` selects the jobs of all tenants. An open job is one that is queued or running.

    Args:
        lease_s: A claim expires if it is not renewed for this many seconds.
        max_attempts: A job fails once it has lost its worker this many times.
        retention_s: A finished job expires after this many seconds.
        max_queued: The maximum number of open jobs of all tenants together.
        clock: Returns Unix seconds. The default is the database's clock, on which all processes agree.
    """

    def __init__(
        self,
        database: Database,
        *,
        lease_s: float,
        max_attempts: int,
        retention_s: float,
        max_queued: int,
        clock: Callable[[], float] | None = None,
    ) -> None:
        self._database = database
        self._lease_s = lease_s
        self._max_attempts = max_attempts
        self._retention_s = retention_s
        self._max_queued = max_queued
        self._clock = clock or database.clock
        self.rejected_attempts = RejectedAttempts(database, self._clock)
        self.lineages = lineages.Lineages(database)
        self.take_downs = take_downs.TakeDownStore(database)
        self.removals = removals.RemovalQueue(database)

    def create(
        self,
        tenant: str,
        target: Target,
        request: VideoRequest,
        *,
        request_id: str,
        dedupe_key: str,
        dedupe_s: float,
        body_sha256: str | None = None,
        others: Sequence[VideoRequest] = (),
        further: Sequence[ScaledTarget] = (),
        webhook_url: str | None = None,
        end_user: str | None = None,
        client_metadata: Mapping[str, str] | None = None,
        needs_safeguards: bool = False,
        priority: int = 0,
        limit: float = math.inf,
        gpu_seconds_per_month: float = math.inf,
        note: JobHook = lambda *_: None,
    ) -> tuple[Job, bool]:
        """Queue the videos of one request, or return the existing job if the request is a duplicate.

        Args:
            dedupe_key: Two requests of a tenant with the same key are duplicates.
            dedupe_s: How many seconds back to look for a duplicate that has not failed; 0 disables the search. Use
                `math.inf` for a client's idempotency key. Any existing job then counts, even one that has failed.
            body_sha256: The hash of the request's body.
            others: The remaining videos of a request with `n` above 1. Either all videos are created or none is.
            further: The adapters that each video uses in addition to `target`.
            end_user: The tenant's id for the user who asked for the videos.
            client_metadata: The tenant's own data about the videos, which their webhooks return.
            needs_safeguards: Whether the clips must be moderated or labelled, which earlier versions cannot do.
            priority: The videos start before this tenant's queued videos with a lower value.
            limit: The maximum number of open jobs of this tenant.
            gpu_seconds_per_month: The tenant's monthly budget.
            note: Called for each new job inside the transaction, so that its writes are committed with the job.

        Returns:
            The job of the first video, and whether it was newly created.

        Raises:
            CapacityError: Too many jobs are open, or the budget is spent. A duplicate request still succeeds.
        """
        with self._database.session() as connection:
            self._database.exclusively(connection, "create")
            now = self._clock()
            if duplicate := find_duplicate(connection, tenant, dedupe_key, dedupe_s, now):
                return duplicate, False
            takes = [request, *others]
            self._check_limits(connection, tenant, takes, limit, gpu_seconds_per_month, now)
            lineage = request.source and dataclasses.asdict(lineages.starting_from(connection, request.source))
            start, weight = start_tag(connection, tenant)
            room = overtake(connection, tenant, priority, sum(take.charged_steps for take in takes) / weight)
            start = start if room is None else room
            created = []
            for number, take in enumerate(takes):
                finish = start + take.charged_steps / weight
                version = replica_versions.needed_version(
                    take,
                    has_safeguards=bool(needs_safeguards or end_user),
                    has_webhook_metadata=bool(client_metadata and webhook_url),
                )
                values = {
                    "id": f"video_{secrets.token_hex(16)}",
                    "tenant": tenant,
                    "request_id": request_id,
                    "dedupe_key": dedupe_key,
                    "body_sha256": body_sha256,
                    "lineage": lineage,
                    "target": dataclasses.asdict(target),
                    "request": dataclasses.asdict(take),
                    "identity_id": target.identity_id,
                    "owner": target.owner,
                    "location": target.location,
                    "steps": take.steps,
                    "start_tag": start,
                    "finish_tag": finish,
                    "priority": priority,
                    "status": QUEUED,
                    "progress": 0,
                    "attempt": 1,
                    "fence": 0,
                    "created_at": now + number * _TAKES_APART_S,
                    "cancel_requested": False,
                    "webhook_url": webhook_url,
                    "takes": len(takes),
                    "further": [dataclasses.asdict(adapter) for adapter in further] or None,
                    "end_user": end_user,
                    "client_metadata": client_metadata or None,
                    **replica_versions.new_job_values(version),
                }
                start = finish
                created.append(to_job(fetch_rows(connection, sa.insert(jobs).values(values).returning(jobs))[0]))
                note(connection, created[-1])
            return created[0], True

    def duplicate(self, tenant: str, dedupe_key: str, dedupe_s: float) -> Job | None:
        """Return the existing job that `create` would return for these arguments, if there is one."""
        now = self._clock()
        with self._database.reading() as connection:
            return find_duplicate(connection, tenant, dedupe_key, dedupe_s, now)

    def check_limits(self, tenant: str, takes: Sequence[VideoRequest], limit: float, per_month: float) -> None:
        """Raise CapacityError if `create` would now reject these videos, given the tenant's limit and GPU budget."""
        now = self._clock()
        with self._database.reading() as connection:
            self._check_limits(connection, tenant, takes, limit, per_month, now)

    def sibling_takes(self, job: Job) -> Sequence[str]:
        """Return the ids of the other videos that the same request created, in order. Deleted videos are omitted."""
        if job.takes == 1:
            return []
        with self._database.reading() as connection:
            return [row["id"] for row in fetch_rows(connection, takes_of(job.id)) if row["id"] != job.id]

    def get(self, job_id: str, tenant: str | None) -> Job:
        """Return one job. Raises NotFound if it does not exist or belongs to another tenant."""
        return self.get_with_position(job_id, tenant)[0]

    def get_with_position(self, job_id: str, tenant: str | None) -> tuple[Job, int | None]:
        """Return a job and the number of queued jobs ahead of it, which is None unless the job is queued.

        Both come from one query, so they are consistent. Raises NotFound if the job does not exist or belongs to
        another tenant.
        """
        parameters = {"job_id": job_id, "of_tenant": tenant}
        with self._database.reading() as connection:
            row = connection.execute(JOB_AND_POSITION, parameters).mappings().first() if _ID.fullmatch(job_id) else None
        if row is None:
            raise _not_found(job_id)
        return to_job(row), row["place"]

    def list(
        self,
        tenant: str | None,
        *,
        limit: int = 20,
        after: str | None = None,
        order: str = "desc",
        matching: VideoFilter | None = None,
    ) -> tuple[Jobs, bool]:
        """Return a page of jobs sorted by (created_at, id), and whether more pages follow.

        Args:
            after: The id of the last job on the previous page, which may have been deleted or changed since.
            order: `asc` or `desc`.
            matching: If given, only these jobs are listed.

        Raises:
            NotFound: The tenant never had the job `after`.
        """
        with self._database.reading() as connection:
            query = sa.select(jobs)
            if tenant is not None:
                query = query.where(jobs.c.tenant == tenant)
            if after is not None:
                query = query.where(_follows(connection, after, tenant, is_ascending=order == "asc"))
            query = query.order_by(*(column.asc() if order == "asc" else column.desc() for column in BY_AGE))
            conditions = (matching or VideoFilter()).alternatives(is_sqlite=self._database.is_sqlite)
            rows = [row for each in conditions for row in fetch_rows(connection, query.where(each).limit(limit + 1))]
        rows.sort(key=lambda row: (row["created_at"], row["id"]), reverse=order != "asc")
        return [to_job(row) for row in rows[:limit]], len(rows) > limit

    def queue_position(self, job: Job) -> int | None:
        """Return the number of queued jobs ahead of this job, or None if it is no longer queued."""
        with self._database.reading() as connection:
            return connection.execute(COUNT_BEFORE, {"job_id": job.id}).scalar()

    def claim(
        self,
        worker: str,
        *,
        resident: Collection[str] = (),
        can_rate: bool = True,
        can_steer: bool = True,
        is_proven: bool = True,
    ) -> Job | None:
        """Assign the next queued job to this worker and return it. Return None if no suitable job is queued.

        Args:
            resident: The locations of the adapters in the worker's cache. A job whose first adapter is cached is
                preferred. It moves ahead in the fair queue by only its own cost, so no job starves.
            can_rate: If false, jobs whose result depends on a face similarity score are left for other workers.
            can_steer: If false, jobs with steering are left for other workers.
            is_proven: If false, the worker's GPU may be the one that interrupted a job. A job's last attempt is then
                left for other workers, as long as one of them is generating.
        """
        now = self._clock()
        ahead = jobs.c.start_tag - sa.case((jobs.c.location.in_(resident), COST), else_=0)
        order = (ahead, *FAIR_ORDER) if resident else FAIR_ORDER
        query = sa.select(jobs).where(jobs.c.status == QUEUED, replica_versions.IS_SUPPORTED).order_by(*order).limit(1)
        if not can_rate:
            query = query.where(~NEEDS_RATING)
        if not can_steer:
            query = query.where(~NEEDS_STEERING)
        if not is_proven:
            other = jobs.alias()
            others_work = sa.exists().where(other.c.status == IN_PROGRESS, other.c.worker != worker)
            query = query.where((jobs.c.attempt < max(2, self._max_attempts)) | ~others_work)
        with self._database.session() as connection:
            rows = fetch_rows(connection, query.with_for_update(skip_locked=True))
            if not rows:
                return None
            advance_share(connection, rows[0])
            values = {"status": IN_PROGRESS, "worker": worker, "started_at": now, "lease_until": now + self._lease_s}
            return to_job(update(connection, rows[0], **values, **replica_versions.claim_values(rows[0])))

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

        A job whose source was taken down fails instead, because its worker may still have found the file.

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
                self._requeue(connection, row, broken=broken)
            return row is not None

    def workers(self) -> set[str]:
        """Return the names of the workers that currently hold jobs."""
        with self._database.reading() as connection:
            holders = sa.select(jobs.c.worker).where(jobs.c.status == IN_PROGRESS).distinct()
            return set(connection.execute(holders).scalars())

    def reclaim(self, dead: Collection[str] = ()) -> Jobs:
        """Requeue and return the jobs whose lease has expired. A job with no attempts left fails instead.

        Args:
            dead: Workers whose leases count as expired. If one of them is in fact alive, its claim is no longer valid,
                so it cannot deliver a result.
        """
        lapsed = sa.or_(jobs.c.lease_until < self._clock(), jobs.c.worker.in_(dead))
        with self._database.session() as connection:
            query = sa.select(jobs).where(jobs.c.status == IN_PROGRESS, lapsed).order_by(jobs.c.id)
            query = query.with_for_update(skip_locked=True)
            return [to_job(self._requeue(connection, row, broken=True)) for row in fetch_rows(connection, query)]

    def cancel(self, job_id: str, tenant: str | None) -> Job:
        """Cancel a job and return it. Raises NotFound.

        A queued job fails at once with the code `cancelled`. A running job is flagged, so that its worker stops it. A
        finished job is left unchanged.
        """
        with self._database.session() as connection:
            return to_job(self._cancel(connection, _find_row(connection, job_id, tenant, lock=True)))

    def cancel_open(
        self,
        tenant: str | None,
        *,
        ids: Collection[str] | None = None,
        status: str | None = None,
        identity_id: str | None = None,
        note: JobHook = lambda *_: None,
    ) -> int:
        """Cancel the queued and running jobs that match the filters, and return how many were cancelled.

        Args:
            tenant: The tenant whose jobs are cancelled; None for all tenants.
            ids, status, identity_id: If given, only jobs with these ids, this status or this identity are cancelled.
            note: Called for each job inside the transaction, so that its writes are committed with the cancellation.
        """
        query = sa.select(jobs).where(jobs.c.status.in_(OPEN), jobs.c.cancel_requested.is_(False))
        if tenant is not None:
            query = query.where(jobs.c.tenant == tenant)
        if ids is not None:
            query = query.where(jobs.c.id.in_(ids))
        if status is not None:
            query = query.where(jobs.c.status == status)
        if identity_id is not None:
            query = query.where(has_identity(identity_id))
        with self._database.session() as connection:
            rows = fetch_rows(connection, query.order_by(jobs.c.id).with_for_update())  # The lock order of `heartbeat`.
            for row in rows:
                note(connection, to_job(self._cancel(connection, row)))
            return len(rows)

    def expired(self, limit: int = 100) -> Jobs:
        """Return finished jobs whose retention time is over. Pass their ids to `forget`."""
        with self._database.reading() as connection:
            query = sa.select(jobs).where(jobs.c.expires_at < self._clock()).order_by(jobs.c.expires_at).limit(limit)
            return [to_job(row) for row in fetch_rows(connection, query)]

    def forget(self, ids: Collection[str]) -> None:
        """Delete the rows of expired jobs, and queue their files for removal."""
        with self._database.session() as connection:
            removals.discard_videos(connection, list(ids), removals.EXPIRED)

    def open_work(self) -> OpenWork:
        """Return the totals of the queued and running jobs."""
        now = self._clock()
        with self._database.reading() as connection:
            return queue_statistics.open_work(connection, now)

    def mean_duration_s(self) -> float:
        """Estimate the mean run time of the open videos, in seconds. The result is 0 if nothing has run yet."""
        now = self._clock()
        with self._database.reading() as connection:
            return queue_statistics.mean_duration_s(connection, now)

    def waiting_by_tenant(self) -> Sequence[TenantQueue]:
        """Return the length and age of each tenant's queue, longest first. Tenants without queued jobs are omitted."""
        now = self._clock()
        with self._database.reading() as connection:
            return queue_statistics.waiting_by_tenant(connection, now)

    def owners_of(self, identity_id: str) -> set[str]:
        """Return the tenants that existing jobs name as the owner of this identity."""
        with self._database.reading() as connection:
            return set(connection.execute(owners_of(identity_id)).scalars())

    def discard_videos_of(self, identity_id: str, owner: str) -> Iterator[int]:
        """Delete all jobs of an owner's identity, and queue their files. Yield their number after each transaction."""
        query = of_identity(identity_id, owner).limit(removals.BATCH)
        last = ""
        while True:
            with self._database.reading() as connection:
                batch = connection.scalars(query.where(jobs.c.id > last)).all()
            if not batch:
                return
            with self._database.session() as connection:
                count = removals.discard_videos(connection, batch)
            last = batch[-1]
            yield count

    def stored_ids(self, identity_id: str) -> set[str]:
        """Return the variants of a person's id, differing only in case, that are in any table except the audit log."""
        with self._database.reading() as connection:
            return personal_data.stored_ids(connection, identity_id)

    def verified(self, tenant: str | None) -> Sequence[VerificationCounts]:
        """Return, for each adapter version, how many of the tenant's videos underwent and passed face verification."""
        with self._database.reading() as connection:
            return verified.read(connection, tenant)

    def _check_limits(
        self,
        connection: sa.Connection,
        tenant: str,
        takes: Sequence[VideoRequest],
        limit: float,
        per_month: float,
        now: float,
    ) -> None:
        check_capacity(
            connection, tenant, limit, self._max_queued, new_jobs=len(takes), now=now, longest_s=self._lease_s
        )
        check_budget(connection, tenant, per_month, takes, now=now, longest_s=self._lease_s)

    def _cancel(self, connection: sa.Connection, row: sa.RowMapping) -> sa.RowMapping:
        if row["status"] in OPEN:
            row = update(connection, row, cancel_requested=True)
        return self._end(connection, row, FAILED) if row["status"] == QUEUED else row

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
            job = to_job(self._end(connection, row, status, **values))
            videos = 1 if job.status == COMPLETED else 0
            work = videos * job.request.work * (job.made.candidates if job.made else 1)
            usage.add(connection, job.tenant, self._clock(), gpu_seconds=gpu_seconds, videos=videos, work=work)
            if job.made:
                verified.add(connection, job)
                charge_extra_work(connection, row, job.made.candidates - 1)
            return job.status

    def _end(self, connection: sa.Connection, row: sa.RowMapping, status: str, **values: Any) -> sa.RowMapping:
        """Set a job's final status and queue its webhook. A requested cancellation overrides any other outcome."""
        if row["cancel_requested"]:
            status = FAILED
            values = {"error_code": CANCELLED, "error_message": "the video was cancelled"}
        now = self._clock()
        ended = {"completed_at": now, "expires_at": now + self._retention_s, "worker": None, "lease_until": None}
        row = update(connection, row, status=status, **ended, **values)
        if row["webhook_url"]:
            enqueue_webhook(connection, row)
        return row

    def _requeue(self, connection: sa.Connection, row: sa.RowMapping, *, broken: bool) -> sa.RowMapping:
        """Return a job to the queue, and return its new row.

        The job fails instead if its cancellation was requested, or if `broken` is true and it has no attempts left.
        """
        if row["cancel_requested"] or (broken and row["attempt"] >= self._max_attempts):
            message = f"this video was interrupted {row['attempt']} times: request it again"
            return self._end(connection, row, FAILED, error_code=ATTEMPTS_EXHAUSTED, error_message=message)
        cleared = dict.fromkeys(("worker", "lease_until", "started_at"))
        return update(connection, row, status=QUEUED, attempt=row["attempt"] + 1, progress=0, **cleared)


def _follows(
    connection: sa.Connection, job_id: str, tenant: str | None, *, is_ascending: bool
) -> sa.ColumnElement[bool]:
    """Return the condition for the jobs that a list has after this one. Raises NotFound."""
    sort_key = sa.tuple_(*BY_AGE)
    try:
        cursor = (_find_row(connection, job_id, tenant)["created_at"], job_id)
    except NotFound:
        entry = lineages.creation_entry(connection, job_id) if _ID.fullmatch(job_id) else None
        if entry is None or tenant not in (None, entry.tenant):
            raise
        # The audit log has the jobs in their order of creation, so the next stored one marks the place.
        later = sa.select(*BY_AGE).join_from(audit, jobs, audit.c.subject == jobs.c.id).order_by(audit.c.id)
        successor = connection.execute(
            later.where(audit.c.id > entry.id, audit.c.action == entry.action).limit(1)
        ).first()
        is_older = sort_key < tuple(successor) if successor else sa.true()
        return ~is_older if is_ascending else is_older
    return sort_key > cursor if is_ascending else sort_key < cursor


def _find_row(connection: sa.Connection, job_id: str, tenant: str | None, *, lock: bool = False) -> sa.RowMapping:
    query = sa.select(jobs).where(jobs.c.id == job_id)
    if tenant is not None:
        query = query.where(jobs.c.tenant == tenant)
    # A malformed id is not looked up, because PostgreSQL rejects some characters.
    rows = fetch_rows(connection, query.with_for_update() if lock else query) if _ID.fullmatch(job_id) else []
    if not rows:
        raise _not_found(job_id)
    return rows[0]


def _not_found(job_id: str) -> NotFound:
    return NotFound(f"no video {job_id!r}", "check the id; finished videos are kept for a limited time")
