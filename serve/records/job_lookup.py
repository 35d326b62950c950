"""Finds a tenant's jobs by id or page by page, on the caller's connection. A `tenant` of None selects all tenants."""

from __future__ import annotations

import re
from collections.abc import Iterable

import sqlalchemy as sa

from magicid.errors import MagicIDError
from serve.records import lineages
from serve.records.fair_order import JOB_AND_POSITION
from serve.records.job_rows import BY_AGE, fetch_rows, to_job
from serve.schema import Job
from serve.tables import audit, jobs

_ID = re.compile(r"video_[0-9a-f]{32}")


class NotFound(MagicIDError):
    """The video does not exist or belongs to another tenant. The message does not reveal which."""


def not_found_error(job_id: str) -> NotFound:
    """Return the error for a video that the tenant cannot see."""
    return NotFound(f"no video {job_id!r}", "check the id; finished videos are kept for a limited time")


def find_row(connection: sa.Connection, job_id: str, tenant: str | None, *, lock: bool = False) -> sa.RowMapping:
    """Return a job's row, and lock it if `lock` is set. Raises NotFound."""
    query = sa.select(jobs).where(jobs.c.id == job_id)
    if tenant is not None:
        query = query.where(jobs.c.tenant == tenant)
    # A malformed id is not looked up, because PostgreSQL rejects some characters.
    rows = fetch_rows(connection, query.with_for_update() if lock else query) if _ID.fullmatch(job_id) else []
    if not rows:
        raise not_found_error(job_id)
    return rows[0]


def read_with_position(connection: sa.Connection, job_id: str, tenant: str | None) -> sa.RowMapping | None:
    """Return a job's row with its position in the queue as `place`, or None if the tenant has no such job."""
    if not _ID.fullmatch(job_id):
        return None
    return connection.execute(JOB_AND_POSITION, {"job_id": job_id, "of_tenant": tenant}).mappings().first()


def read_page(
    connection: sa.Connection,
    tenant: str | None,
    *,
    limit: int,
    after: str | None,
    is_ascending: bool,
    alternatives: Iterable[sa.ColumnElement[bool]],
) -> tuple[list[Job], bool]:
    """Return a page of jobs, and whether more pages follow. `JobStore.list` describes the paging. Raises NotFound.

    Args:
        alternatives: The conditions from `VideoFilter.alternatives`. Each gets its own query, and the rows are merged.
    """
    query = sa.select(jobs)
    if tenant is not None:
        query = query.where(jobs.c.tenant == tenant)
    if after is not None:
        query = query.where(_after_cursor(connection, after, tenant, is_ascending=is_ascending))
    query = query.order_by(*(column.asc() if is_ascending else column.desc() for column in BY_AGE))

    rows: list[sa.RowMapping] = []
    for condition in alternatives:
        rows.extend(fetch_rows(connection, query.where(condition).limit(limit + 1)))
    rows.sort(key=lambda row: (row["created_at"], row["id"]), reverse=not is_ascending)
    return [to_job(row) for row in rows[:limit]], len(rows) > limit


def _after_cursor(
    connection: sa.Connection, job_id: str, tenant: str | None, *, is_ascending: bool
) -> sa.ColumnElement[bool]:
    """Return the condition for the jobs that a list has after this one. Raises NotFound."""
    sort_key = sa.tuple_(*BY_AGE)
    try:
        cursor = (find_row(connection, job_id, tenant)["created_at"], job_id)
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
