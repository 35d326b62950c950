"""The videos' records: made once, queued fairly, claimed under a lease, and ended by whoever holds the newest claim.

queued --claim--> in_progress --complete, fail--> completed | failed
   ^  `--cancel--> failed         |
   `------- release, reclaim -----'
"""

from __future__ import annotations

import dataclasses
import math
import re
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import sqlalchemy as sa

from magicid.errors import MagicIDError
from serve.database import Database, jobs
from serve.records import personal_data, usage, verified
from serve.records.budget import check_budget
from serve.records.fair_order import COUNT_BEFORE, FAIR_ORDER, RECORD_AND_PLACE, advance_share, charge, start_tag
from serve.records.job_limits import check_room
from serve.records.job_rows import (
    BY_AGE,
    NEEDS_RATING,
    NEEDS_STEERING,
    announce,
    has_identity,
    held,
    of_identity,
    owners_of,
    rows,
    takes_of,
    to_job,
    update,
)
from serve.records.verified import Verified
from serve.schema import (
    CANCELLED,
    COMPLETED,
    FAILED,
    IN_PROGRESS,
    OPEN,
    QUEUED,
    GenerationResult,
    Job,
    ScaledTarget,
    Target,
    VideoRequest,
)

EXHAUSTED = "attempts_exhausted"  # the error code of a job whose workers were lost again and again
_RECENT = 16  # ends that tell how long videos take
_TAKES_APART_S = 1e-6  # so that the takes of one call keep their order
_ID = re.compile(r"video_[0-9a-f]{32}")

Jobs = list[Job]  # a name of its own: inside JobStore, `list` is its method
Note = Callable[[sa.Connection, Job], object]


class NotFound(MagicIDError):
    """No such video, or not this tenant's: the text is the same."""


@dataclasses.dataclass(frozen=True)
class OpenWork:
    """What is not finished: jobs waiting, jobs held, steps of those waiting, age of the oldest of these in seconds."""

    queued: int
    in_progress: int
    queued_steps: int
    oldest_s: float


@dataclasses.dataclass(frozen=True)
class TenantQueue:
    """What waits for one tenant: jobs, and the age of the oldest in seconds."""

    tenant: str
    waiting: int
    oldest_s: float


class JobStore:
    """All videos' records. Every method is one transaction: what it returns is durable, and races have one winner.

    Args:
        lease_s: a claim lapses when it is not renewed for this long.
        max_attempts: a job lost this many times fails.
        retention_s: a finished record expires after this.
        max_queued: open jobs of all tenants together.
        clock: Unix seconds; None: the database's, by which all its users reckon leases and ends.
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

    def create(
        self,
        tenant: str,
        target: Target,
        request: VideoRequest,
        *,
        request_id: str,
        dedupe_key: str,
        dedupe_s: float,
        others: Sequence[VideoRequest] = (),
        further: Sequence[ScaledTarget] = (),
        webhook_url: str | None = None,
        limit: float = math.inf,
        gpu_seconds_per_month: float = math.inf,
        note: Note = lambda *_: None,
    ) -> tuple[Job, bool]:
        """Queue a video and its other takes, or find those that the same call has made before.

        Args:
            dedupe_key: what makes two calls of a tenant the same call.
            dedupe_s: how far back to look for the last one, among those that have not failed; 0 for a call that is no
                repeated one; `math.inf` for a key that the client chose, which means one job for as long as it is kept.
            others: further videos of this call: all are made or none. `sibling_takes` finds them.
            further: adapters of each of them beside the target's.
            limit: open jobs that this tenant may have.
            gpu_seconds_per_month: this tenant's budget.
            note: told of each new job inside the transaction that makes it: what it writes there is kept if the job is.

        Returns:
            The job, the first of its takes, and whether it is new.

        Raises:
            CapacityError: too many open jobs, or the budget is spent; a repeated call is answered all the same.
        """
        with self._database.session() as connection:
            self._database.exclusively(connection, "create")
            now = self._clock()
            same = [jobs.c.tenant == tenant, jobs.c.dedupe_key == dedupe_key, jobs.c.created_at > now - dedupe_s]
            if math.isfinite(dedupe_s):  # whoever sees it fail and asks again wants another try
                same.append(jobs.c.status != FAILED)
            last = sa.select(jobs).where(*same).order_by(jobs.c.created_at.desc()).limit(1)
            if dedupe_s and (found := rows(connection, last)):
                return to_job(rows(connection, takes_of(found[0]["id"]))[0]), False
            takes = [request, *others]
            check_room(connection, tenant, limit, self._max_queued, wanted=len(takes), now=now, longest_s=self._lease_s)
            check_budget(connection, tenant, gpu_seconds_per_month, takes, now=now, longest_s=self._lease_s)
            start, weight = start_tag(connection, tenant)
            made = []
            for number, take in enumerate(takes):
                finish = start + take.steps / weight
                values = {
                    "id": f"video_{secrets.token_hex(16)}",
                    "tenant": tenant,
                    "request_id": request_id,
                    "dedupe_key": dedupe_key,
                    "target": dataclasses.asdict(target),
                    "request": dataclasses.asdict(take),
                    "identity_id": target.identity_id,
                    "owner": target.owner,
                    "location": target.location,
                    "steps": take.steps,
                    "start_tag": start,
                    "finish_tag": finish,
                    "status": QUEUED,
                    "progress": 0,
                    "attempt": 1,
                    "fence": 0,
                    "created_at": now + number * _TAKES_APART_S,
                    "cancel_requested": False,
                    "webhook_url": webhook_url,
                    "takes": len(takes),
                    "further": [dataclasses.asdict(each) for each in further] or None,
                    "people_fence": 0 if take.people else None,
                    "candidates_fence": 0 if take.needs_rating or take.steering else None,
                }
                start = finish
                made.append(to_job(rows(connection, sa.insert(jobs).values(values).returning(jobs))[0]))
                note(connection, made[-1])
            return made[0], True

    def sibling_takes(self, job: Job) -> Sequence[str]:
        """Ids of the other videos that the same call made, in their order; those that are deleted are left out."""
        if job.takes == 1:
            return []
        with self._database.reading() as connection:
            return [row["id"] for row in rows(connection, takes_of(job.id)) if row["id"] != job.id]

    def get(self, job_id: str, tenant: str | None) -> Job:
        """One record; tenant None looks at all tenants'. Raises NotFound."""
        return self.get_with_position(job_id, tenant)[0]

    def get_with_position(self, job_id: str, tenant: str | None) -> tuple[Job, int | None]:
        """`get` and `queue_position` at one moment, by one statement. Raises NotFound."""
        asked = {"job_id": job_id, "of_tenant": tenant}
        with self._database.reading() as connection:
            row = connection.execute(RECORD_AND_PLACE, asked).mappings().first() if _ID.fullmatch(job_id) else None
        if row is None:
            raise _not_found(job_id)
        return to_job(row), row["place"]

    def list(
        self, tenant: str | None, *, limit: int = 20, after: str | None = None, order: str = "desc"
    ) -> tuple[Jobs, bool]:
        """A page of records by (created_at, id), and whether there are more behind it.

        Args:
            after: id of the last record of the page before.
            order: `asc` or `desc`.

        Raises:
            NotFound: no record `after`.
        """
        with self._database.reading() as connection:
            query = sa.select(jobs)
            if tenant is not None:
                query = query.where(jobs.c.tenant == tenant)
            place = sa.tuple_(*BY_AGE)
            if after is not None:
                last = _one(connection, after, tenant)
                mark = sa.tuple_(sa.literal(last["created_at"]), sa.literal(last["id"]))
                query = query.where(place > mark if order == "asc" else place < mark)
            query = query.order_by(*(column.asc() if order == "asc" else column.desc() for column in BY_AGE))
            found = [to_job(row) for row in rows(connection, query.limit(limit + 1))]
            return found[:limit], len(found) > limit

    def queue_position(self, job: Job) -> int | None:
        """How many jobs come before it in the fair order; None unless it is (still) queued."""
        with self._database.reading() as connection:
            return connection.execute(COUNT_BEFORE, {"job_id": job.id}).scalar()

    def claim(
        self, worker: str, *, resident: Collection[str] = (), can_rate: bool = True, can_steer: bool = True
    ) -> Job | None:
        """Take the next job in the fair order, which is given to one worker only; None: nothing waits.

        Args:
            resident: adapter locations that the worker holds; a job with one of these passes those less than its own
                steps before it, so that nobody waits for ever.
            can_rate: if false, jobs with `VideoRequest.needs_rating` are left for other workers.
            can_steer: if false, jobs with steering are left for other workers.
        """
        now = self._clock()
        ahead = jobs.c.start_tag - sa.case((jobs.c.location.in_(resident), jobs.c.steps), else_=0)
        order = (ahead, *FAIR_ORDER) if resident else FAIR_ORDER
        query = sa.select(jobs).where(jobs.c.status == QUEUED).order_by(*order).limit(1)
        if not can_rate:
            query = query.where(~NEEDS_RATING)
        if not can_steer:
            query = query.where(~NEEDS_STEERING)
        with self._database.session() as connection:
            found = rows(connection, query.with_for_update(skip_locked=True))
            if not found:
                return None
            advance_share(connection, found[0])
            fence = found[0]["fence"] + 1
            values = {"status": IN_PROGRESS, "worker": worker, "started_at": now, "lease_until": now + self._lease_s}
            kept = [name for name in ("people_fence", "candidates_fence") if found[0][name] is not None]
            values |= dict.fromkeys(kept, fence)
            return to_job(update(connection, found[0], fence=fence, further_fence=fence, **values))

    def heartbeat(self, worker: str, progress: dict[str, tuple[int, int]]) -> set[str]:
        """Renew the worker's claims and note how far it is.

        Args:
            progress: job id -> (fence, per cent of its steps done); a lower number than before changes nothing.

        Returns:
            Ids that the worker must stop at once: cancelled, deleted, or another's by now.
        """
        stop = set()
        with self._database.session() as connection:
            lease = self._clock() + self._lease_s
            for job_id, (fence, per_cent) in sorted(progress.items()):
                mine = (jobs.c.id == job_id, jobs.c.worker == worker, jobs.c.fence == fence)
                going = (jobs.c.status == IN_PROGRESS, jobs.c.cancel_requested.is_(False))
                highest = sa.case((jobs.c.progress < per_cent, per_cent), else_=jobs.c.progress)
                renewal = sa.update(jobs).where(*mine, *going).values(lease_until=lease, progress=highest)
                if connection.execute(renewal).rowcount == 0:
                    stop.add(job_id)
        return stop

    def record_gpu_time(self, seconds: Mapping[tuple[str, str], float]) -> None:
        """Add GPU time to the tenants' usage, whatever has become of the jobs that used it.

        Args:
            seconds: GPU-seconds by (job id, tenant). The tenant given here counts if the job was deleted; otherwise
                the job's row decides, because the jobs of a removed tenant can be renamed.
        """
        query = sa.select(jobs.c.id, jobs.c.tenant).where(jobs.c.id.in_([job_id for job_id, _ in seconds]))
        with self._database.session() as connection:
            current = {row.id: row.tenant for row in connection.execute(query)}
            charges = [(current.get(job_id, tenant), used) for (job_id, tenant), used in seconds.items()]
            for tenant, used in sorted(charges):  # all workers lock the rows in the same order
                usage.note(connection, tenant, self._clock(), gpu_seconds=used)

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
        """End a job with its video. False: the claim is old or the job was cancelled, and the video is not wanted.

        Args:
            gpu_seconds: GPU time of this attempt that was not passed to `record_gpu_time`.
        """
        values = {"progress": 100, "video_uri": video_uri, "video_sha256": video_sha256}
        return self._end_held(job_id, fence, gpu_seconds, COMPLETED, made, **values) == COMPLETED

    def fail(
        self, job_id: str, fence: int, code: str, *, made: GenerationResult | None = None, gpu_seconds: float = 0.0
    ) -> bool:
        """End a job without a video; one that was to be cancelled ends as such. False: the claim is old.

        Args:
            gpu_seconds: as of `complete`.
        """
        return self._end_held(job_id, fence, gpu_seconds, FAILED, made, error_code=code) == FAILED

    def release(self, job_id: str, fence: int, *, broken: bool = False) -> bool:
        """Give a job back unfinished; it starts again from nothing. False: the claim is old.

        Args:
            broken: the worker broke, perhaps over this job: as after a lapsed lease, it fails when that was too often.
        """
        with self._database.session() as connection:
            row = held(connection, job_id, fence)
            if row is not None:
                self._give_back(connection, row, broken=broken)
            return row is not None

    def workers(self) -> set[str]:
        """Who holds jobs now."""
        with self._database.reading() as connection:
            holders = sa.select(jobs.c.worker).where(jobs.c.status == IN_PROGRESS).distinct()
            return set(connection.execute(holders).scalars())

    def reclaim(self, dead: Collection[str] = ()) -> Jobs:
        """Take back the jobs whose lease has lapsed: queued again, or failed when they were lost too often.

        Args:
            dead: workers whose leases count as lapsed. Should one be alive after all, its fence is old from the next
                claim on and its job is not its own before: it can deliver nothing.
        """
        lapsed = sa.or_(jobs.c.lease_until < self._clock(), jobs.c.worker.in_(dead))
        with self._database.session() as connection:
            query = sa.select(jobs).where(jobs.c.status == IN_PROGRESS, lapsed).order_by(jobs.c.id)
            query = query.with_for_update(skip_locked=True)
            return [to_job(self._give_back(connection, row, broken=True)) for row in rows(connection, query)]

    def cancel(self, job_id: str, tenant: str | None) -> Job:
        """Stop a job: one that waits fails at once, one that runs is flagged for its worker, a finished one stays.

        Raises NotFound.
        """
        with self._database.session() as connection:
            return to_job(self._cancel(connection, _one(connection, job_id, tenant, lock=True)))

    def cancel_open(
        self,
        tenant: str | None,
        *,
        ids: Collection[str] | None = None,
        status: str | None = None,
        identity_id: str | None = None,
        note: Note = lambda *_: None,
    ) -> int:
        """Stop open jobs as `cancel` does, and return how many there were.

        Args:
            tenant: whose; None: everybody's.
            ids, status, identity_id: only these, only in this state, only with this identity's adapter.
            note: told of each job as that of `create` is.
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
            found = rows(connection, query.order_by(jobs.c.id).with_for_update())  # as heartbeats lock them
            for row in found:
                note(connection, to_job(self._cancel(connection, row)))
            return len(found)

    def delete(self, job_id: str, tenant: str | None) -> Job:
        """Remove a record and return it as it was; its file is the caller's to remove. Raises NotFound."""
        with self._database.session() as connection:
            row = _one(connection, job_id, tenant, lock=True)
            personal_data.remove_videos(connection, [row["id"]])
            return to_job(row)

    def expired(self, limit: int = 100) -> Jobs:
        """Finished records whose time is over. Remove their files, then `forget` them: none is left behind."""
        with self._database.reading() as connection:
            query = sa.select(jobs).where(jobs.c.expires_at < self._clock()).order_by(jobs.c.expires_at).limit(limit)
            return [to_job(row) for row in rows(connection, query)]

    def forget(self, ids: Collection[str]) -> None:
        """Remove finished records whose files are gone."""
        with self._database.session() as connection:
            personal_data.remove_videos(connection, list(ids))

    def open_work(self) -> OpenWork:
        """How much is not finished."""
        waiting = jobs.c.status == QUEUED
        query = sa.select(
            sa.func.count().filter(waiting),
            sa.func.count().filter(jobs.c.status == IN_PROGRESS),
            sa.func.coalesce(sa.func.sum(jobs.c.steps).filter(waiting), 0),
            sa.func.min(jobs.c.created_at).filter(waiting),
        ).where(jobs.c.status.in_(OPEN))
        with self._database.reading() as connection:
            queued, in_progress, steps, oldest = connection.execute(query).one()
        age = 0.0 if oldest is None else max(0.0, self._clock() - oldest)
        return OpenWork(queued, in_progress, int(steps), age)

    def pace(self) -> float:
        """Seconds that a video takes once it is claimed: the mean of the last ones, or how long the first one runs."""
        lately = sa.select(jobs.c.started_at, jobs.c.completed_at).where(jobs.c.status == COMPLETED)
        running = sa.select(sa.func.min(jobs.c.started_at)).where(jobs.c.status == IN_PROGRESS)
        with self._database.reading() as connection:
            ended = connection.execute(lately.order_by(jobs.c.completed_at.desc()).limit(_RECENT)).all()
            if ended:
                return sum(end - start for start, end in ended) / len(ended)
            first = connection.execute(running).scalar()
        return 0.0 if first is None else max(0.0, self._clock() - first)

    def waiting_by_tenant(self) -> Sequence[TenantQueue]:
        """The queues of all tenants that have one, the longest first."""
        waiting = sa.func.count().label("waiting")
        query = sa.select(jobs.c.tenant, waiting, sa.func.min(jobs.c.created_at)).where(jobs.c.status == QUEUED)
        query = query.group_by(jobs.c.tenant).order_by(waiting.desc(), jobs.c.tenant)
        with self._database.reading() as connection:
            found = connection.execute(query).all()
        return [TenantQueue(tenant, count, max(0.0, self._clock() - oldest)) for tenant, count, oldest in found]

    def of_identity(self, identity_id: str, owner: str) -> Jobs:
        """All records of one owner's identity, whoever asked for them, oldest first."""
        with self._database.reading() as connection:
            return [to_job(row) for row in rows(connection, of_identity(identity_id, owner))]

    def owners_of(self, identity_id: str) -> set[str]:
        """Whose identity this is by its records."""
        with self._database.reading() as connection:
            return set(connection.execute(owners_of(identity_id)).scalars())

    def purge_identity(self, identity_id: str, owner: str) -> Jobs:
        """Remove all records of one owner's identity, oldest first; their files are the caller's to remove."""
        with self._database.session() as connection:
            by_id = of_identity(identity_id, owner).order_by(None).order_by(jobs.c.id)  # as heartbeats lock them
            found = rows(connection, by_id.with_for_update())
            personal_data.remove_videos(connection, [row["id"] for row in found])
            personal_data.remove_person(connection, identity_id)
            return [to_job(row) for row in sorted(found, key=lambda row: row["created_at"])]

    def stored_ids(self, identity_id: str) -> set[str]:
        """Return every spelling of a person's id that the database still holds, outside the audit log."""
        with self._database.reading() as connection:
            return personal_data.stored_ids(connection, identity_id)

    def verified(self, tenant: str | None) -> Sequence[Verified]:
        """How many of a tenant's videos were verified as their people; None: of everybody's."""
        with self._database.reading() as connection:
            return verified.read(connection, tenant)

    def _cancel(self, connection: sa.Connection, row: sa.RowMapping) -> sa.RowMapping:
        if row["status"] in OPEN:
            row = update(connection, row, cancel_requested=True)
        return self._end(connection, row, FAILED) if row["status"] == QUEUED else row

    def _end_held(
        self, job_id: str, fence: int, gpu_seconds: float, status: str, made: GenerationResult | None, **values: Any
    ) -> str | None:
        """End a job for its worker, and note what it took; returns how it ended, None where the claim is old."""
        with self._database.session() as connection:
            row = held(connection, job_id, fence)
            if row is None:
                return None
            values["made"] = dataclasses.asdict(made) if made else None
            job = to_job(self._end(connection, row, status, **values))
            videos = 1 if job.status == COMPLETED else 0
            work = videos * job.request.work * (job.made.candidates if job.made else 1)
            usage.note(connection, job.tenant, self._clock(), gpu_seconds=gpu_seconds, videos=videos, work=work)
            if job.made:
                verified.note(connection, job)
                charge(connection, row, job.made.candidates - 1)
            return job.status

    def _end(self, connection: sa.Connection, row: sa.RowMapping, status: str, **values: Any) -> sa.RowMapping:
        """End a job; one that was to be cancelled ends as such, whatever else became of it."""
        if row["cancel_requested"]:
            status, values = FAILED, {"error_code": CANCELLED, "error_message": "the video was cancelled"}
        now = self._clock()
        ended = {"completed_at": now, "expires_at": now + self._retention_s, "worker": None, "lease_until": None}
        row = update(connection, row, status=status, **ended, **values)
        if row["webhook_url"]:
            announce(connection, row)
        return row

    def _give_back(self, connection: sa.Connection, row: sa.RowMapping, *, broken: bool) -> sa.RowMapping:
        """Queue a job again, unless it was to be cancelled or its workers broke too often."""
        if row["cancel_requested"] or (broken and row["attempt"] >= self._max_attempts):
            message = f"the workers that made this video were lost {row['attempt']} times: ask again"
            return self._end(connection, row, FAILED, error_code=EXHAUSTED, error_message=message)
        cleared = dict.fromkeys(("worker", "lease_until", "started_at"))
        return update(connection, row, status=QUEUED, attempt=row["attempt"] + 1, progress=0, **cleared)


def _one(connection: sa.Connection, job_id: str, tenant: str | None, *, lock: bool = False) -> sa.RowMapping:
    query = sa.select(jobs).where(jobs.c.id == job_id)
    if tenant is not None:
        query = query.where(jobs.c.tenant == tenant)
    # An id that we did not make is not looked up: PostgreSQL refuses some texts.
    found = rows(connection, query.with_for_update() if lock else query) if _ID.fullmatch(job_id) else []
    if not found:
        raise _not_found(job_id)
    return found[0]


def _not_found(job_id: str) -> NotFound:
    return NotFound(f"no video {job_id!r}", "check the id; finished videos are kept for a limited time")
