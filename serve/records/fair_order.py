"""Decide which job is claimed next, using start-time fair queueing across tenants.

Each job gets a start tag, which measures how much service its tenant has received before it. A job adds
`VideoRequest.charged_steps / tenant weight` to that measure. The job with the lowest start tag is claimed first. A
tenant that returns after a pause starts at the tag currently being served, so idle time earns no credit.

Tags are assigned when a job is created. A job that is requeued after its worker died therefore returns to the front of
the queue and is not charged twice. A queued job's tags increase only if another job of the same tenant generates extra
candidate clips, or overtakes it with a higher priority.
"""

from __future__ import annotations

import sqlalchemy as sa

from serve.database import dialect_insert
from serve.schema import QUEUED
from serve.tables import jobs, shares, tenants

FAIR_ORDER = (jobs.c.start_tag, jobs.c.created_at, jobs.c.id)


def start_tag(connection: sa.Connection, tenant: str) -> tuple[float, float]:
    """Return the start tag (the position in the fair queue) for the tenant's next job, and the tenant's weight.

    All values are read in one SQL statement, so they are consistent with each other.
    """
    current_tag = sa.select(sa.func.max(shares.c.start_tag))
    tenant_tag = sa.select(shares.c.finish_tag).where(shares.c.tenant == tenant)
    queued = sa.select(sa.func.max(jobs.c.finish_tag)).where(jobs.c.tenant == tenant, jobs.c.status == QUEUED)
    weight = sa.select(tenants.c.weight).where(tenants.c.name == tenant)
    *tags, tenant_weight = connection.execute(
        sa.select(*(query.scalar_subquery() for query in (current_tag, tenant_tag, queued, weight)))
    ).one()
    return max(tag or 0.0 for tag in tags), tenant_weight or 1.0


def overtake(connection: sa.Connection, tenant: str, priority: int, length: float) -> float | None:
    """Make room before the tenant's queued jobs of a lower priority, and return the start tag of that room.

    These jobs move back by `length`, so the tenant gains nothing on other tenants. Return None if there are none. Jobs
    whose turn has already come, such as requeued ones, keep their place.
    """
    served = sa.select(shares.c.start_tag).where(shares.c.tenant == tenant).scalar_subquery()
    is_lower = (jobs.c.priority < priority, sa.or_(served.is_(None), jobs.c.start_tag > served))
    first = sa.select(sa.func.min(jobs.c.start_tag)).where(jobs.c.tenant == tenant, jobs.c.status == QUEUED, *is_lower)
    start: float | None = connection.scalar(first)
    if start is not None:
        _move_back(connection, tenant, length, jobs.c.start_tag >= start)
    return start


def advance_share(connection: sa.Connection, row: sa.RowMapping) -> None:
    """Record that a job was claimed, by raising its tenant's fair-queue tags in `shares` to the tags of the job.

    Claiming the same job again changes nothing.
    """
    values = {name: row[name] for name in ("tenant", "start_tag", "finish_tag")}
    highest_tags = {
        name: sa.case((shares.c[name] < row[name], row[name]), else_=shares.c[name])
        for name in ("start_tag", "finish_tag")
    }
    connection.execute(
        dialect_insert(connection, shares)
        .values(values)
        .on_conflict_do_update(index_elements=["tenant"], set_=highest_tags)
    )


def charge_extra_work(connection: sa.Connection, row: sa.RowMapping, times: int) -> None:
    """Move a tenant's queued jobs back in the fair queue, because the job in `row` generated `times` extra clips.

    Each extra candidate clip is charged as much as the job itself.
    """
    if not times:
        return
    extra = times * (row["finish_tag"] - row["start_tag"])
    is_tenant = shares.c.tenant == row["tenant"]
    connection.execute(sa.update(shares).where(is_tenant).values(finish_tag=shares.c.finish_tag + extra))
    _move_back(connection, row["tenant"], extra)


def _move_back(connection: sa.Connection, tenant: str, length: float, *conditions: sa.ColumnElement[bool]) -> None:
    queued = sa.select(jobs.c.id).where(jobs.c.tenant == tenant, jobs.c.status == QUEUED, *conditions)
    unlocked = queued.with_for_update(skip_locked=True)  # Waiting could deadlock with another lock order.
    tags = {tag: jobs.c[tag] + length for tag in ("start_tag", "finish_tag")}
    connection.execute(sa.update(jobs).where(jobs.c.id.in_(unlocked)).values(tags))


def _count_before() -> sa.ColumnElement[int | None]:
    """Return a SQL expression that counts the queued jobs ahead of a job. It is NULL if the job is not queued."""
    other = jobs.alias()
    before = sa.tuple_(other.c.start_tag, other.c.created_at, other.c.id) < sa.tuple_(*FAIR_ORDER)
    count = sa.select(sa.func.count()).select_from(other).where(other.c.status == QUEUED, before)
    return sa.case((jobs.c.status == QUEUED, count.correlate(jobs).scalar_subquery()))


# These statements run on every poll and are built once, because building them takes longer than running them.
COUNT_BEFORE = sa.select(_count_before()).where(jobs.c.id == sa.bindparam("job_id"))
_TENANT_FILTER = sa.bindparam("of_tenant", type_=sa.String)  # Null matches any tenant.
JOB_AND_POSITION = sa.select(jobs, _count_before().label("place")).where(
    jobs.c.id == sa.bindparam("job_id"), sa.or_(_TENANT_FILTER.is_(None), jobs.c.tenant == _TENANT_FILTER)
)
