"""Statistics of the video queue, for the metrics and for autoscaling."""

from __future__ import annotations

from dataclasses import dataclass

import sqlalchemy as sa

from serve.records.job_rows import COST, IS_FAST
from serve.schema import COMPLETED, IN_PROGRESS, OPEN, QUEUED
from serve.tables import jobs

_REACHED_MODERATION = jobs.c.moderation_since >= jobs.c.started_at  # An earlier time belongs to an earlier attempt.
_WAITING = jobs.c.status == QUEUED
_UNCHECKED = sa.and_(jobs.c.status == IN_PROGRESS, _REACHED_MODERATION)
# The dispatcher runs this query ten times a second, so it is built only once.
_OPEN_WORK = sa.select(
    sa.func.count().filter(_WAITING),
    sa.func.count().filter(jobs.c.status == IN_PROGRESS),
    sa.func.coalesce(sa.func.sum(jobs.c.steps).filter(_WAITING), 0),
    sa.func.min(jobs.c.created_at).filter(_WAITING),
    sa.func.count().filter(_UNCHECKED),
    sa.func.min(jobs.c.moderation_since).filter(_UNCHECKED),
).where(jobs.c.status.in_(OPEN))
_RECENT = 16  # The number of recently completed jobs from which the duration of a video is estimated.
_SEARCHED = 1000  # A quality that none of this many recent jobs has counts as unmeasured.


@dataclass(frozen=True)
class OpenWork:
    """Totals of the unfinished jobs.

    Attributes:
        queued, in_progress: The number of jobs with each status.
        queued_steps: The denoising steps of all queued jobs.
        oldest_s: The age of the oldest queued job, in seconds.
        in_moderation: The number of jobs in progress whose finished clip waits for moderation.
        moderation_wait_s: The longest of these waits so far, in seconds.
    """

    queued: int
    in_progress: int
    queued_steps: int
    oldest_s: float
    in_moderation: int = 0
    moderation_wait_s: float = 0.0


@dataclass(frozen=True)
class TenantQueue:
    """The number of a tenant's queued jobs, and the age of the oldest in seconds."""

    tenant: str
    waiting: int
    oldest_s: float


def open_work(connection: sa.Connection, now: float) -> OpenWork:
    """Return the totals of the queued and running jobs at the Unix time `now`."""
    queued, in_progress, steps, oldest, in_moderation, since = connection.execute(_OPEN_WORK).one()
    oldest_s, wait_s = (0.0 if start is None else max(0.0, now - start) for start in (oldest, since))
    return OpenWork(queued, in_progress, int(steps), oldest_s, in_moderation, wait_s)


def waiting_by_tenant(connection: sa.Connection, now: float) -> list[TenantQueue]:
    """Return the length and age of each tenant's queue, longest first. Tenants without queued jobs are omitted."""
    waiting = sa.func.count().label("waiting")
    query = sa.select(jobs.c.tenant, waiting, sa.func.min(jobs.c.created_at)).where(jobs.c.status == QUEUED)
    rows = connection.execute(query.group_by(jobs.c.tenant).order_by(waiting.desc(), jobs.c.tenant))
    return [TenantQueue(tenant, count, max(0.0, now - oldest)) for tenant, count, oldest in rows]


def mean_duration_s(connection: sa.Connection, now: float) -> float:
    """Estimate the mean run time of the open videos, in seconds.

    Each video's cost is multiplied by the seconds per cost of the recently completed videos of its quality, or of any
    quality if there are none. Without open videos, the result is the mean run time of the recently completed ones. If
    no video has completed, it is the longest run time of a running job so far, or 0 if no job is running.
    """
    recent = _recent_totals(connection)
    if recent is None:
        longest = connection.scalar(sa.select(sa.func.max(_run_time_s(now))).where(jobs.c.status == IN_PROGRESS))
        return max(0.0, longest or 0.0)
    videos = 0
    seconds = 0.0
    for is_quality in (IS_FAST, ~IS_FAST):
        totals = sa.select(sa.func.count(), sa.func.sum(COST)).where(jobs.c.status.in_(OPEN), is_quality)
        count, cost = connection.execute(totals).one()
        if count:
            measured = _recent_totals(connection, is_quality) or recent
            videos += count
            seconds += cost * measured.seconds / measured.cost
    return seconds / videos if videos else recent.seconds / recent.videos


def _run_time_s(end: float | sa.ColumnElement[float]) -> sa.ColumnElement[float]:
    """Return a job's run time until `end`, without its wait for moderation, which more GPUs would not shorten."""
    return sa.case((_REACHED_MODERATION, jobs.c.moderation_since), else_=end) - jobs.c.started_at


@dataclass(frozen=True)
class _Totals:
    videos: int
    seconds: float
    cost: float


def _recent_totals(connection: sa.Connection, is_quality: sa.ColumnElement[bool] | None = None) -> _Totals | None:
    """Return the totals of the most recently completed videos, of one quality or of all, or None if there are none."""
    query = sa.select(_run_time_s(jobs.c.completed_at), COST, sa.true() if is_quality is None else is_quality)
    query = query.where(jobs.c.status == COMPLETED).order_by(jobs.c.completed_at.desc())
    newest = connection.execute(query.limit(_RECENT if is_quality is None else _SEARCHED))
    rows = [row for row in newest if row[2]][:_RECENT]
    return _Totals(len(rows), sum(row[0] for row in rows), sum(row[1] for row in rows)) if rows else None
