"""Rows of the jobs' table: read, locked, changed, removed, their ends announced; always in a caller's transaction."""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from typing import Any

import sqlalchemy as sa
from pydantic import TypeAdapter

from serve.database import jobs, outbox
from serve.records.personal_data import VIDEO_PEOPLE
from serve.schema import IN_PROGRESS, Job

BY_AGE = (jobs.c.created_at, jobs.c.id)
_JOB = TypeAdapter(Job)

# Requests that earlier versions stored lack these fields.
NEEDS_RATING = sa.or_(
    sa.func.coalesce(jobs.c.request["candidates"].as_integer(), 1) > 1,
    jobs.c.request["require_verified"].as_boolean().is_(True),
)
NEEDS_STEERING = sa.and_(
    sa.func.coalesce(jobs.c.request["steering"].as_float(), 0) > 0, jobs.c.identity_id.is_not(None)
)


def announce(connection: sa.Connection, row: sa.RowMapping) -> None:
    """Put the job's end in the outbox, in the transaction that ends it: it is told if and only if it happened."""
    made = to_job(row).made
    told = {"likeness": made.likeness, "verified": made.verified} if made else {}
    event_id = f"evt_{secrets.token_hex(16)}"
    event = {
        "id": event_id,
        "object": "event",
        "type": f"video.{row['status']}",
        "created_at": int(row["completed_at"]),
        "data": {"id": row["id"], **told},
    }
    message = {"id": event_id, "job_id": row["id"], "url": row["webhook_url"], "body": json.dumps(event)}
    connection.execute(sa.insert(outbox).values(message | {"attempts": 0, "due_at": row["completed_at"]}))


def rows(connection: sa.Connection, statement: sa.Executable) -> Sequence[sa.RowMapping]:
    """All rows that a statement returns."""
    return connection.execute(statement).mappings().all()


def held(connection: sa.Connection, job_id: str, fence: int) -> sa.RowMapping | None:
    """The job, locked, if this fence is its newest claim and still runs."""
    holder = (jobs.c.id == job_id, jobs.c.fence == fence, jobs.c.status == IN_PROGRESS)
    found = rows(connection, sa.select(jobs).where(*holder).with_for_update())
    return found[0] if found else None


def update(connection: sa.Connection, row: sa.RowMapping, **values: Any) -> sa.RowMapping:
    """Change one row and return it as it is then."""
    return rows(connection, sa.update(jobs).where(jobs.c.id == row["id"]).values(values).returning(jobs))[0]


def has_identity(identity_id: str) -> sa.ColumnElement[bool]:
    """Whether one of a video's adapters is this identity's."""
    return sa.or_(*(identity == identity_id for identity, _ in VIDEO_PEOPLE))


def of_identity(identity_id: str, owner: str) -> sa.Select[Any]:
    """The records of one owner's identity, oldest first, whichever of a video's adapters it is."""
    same = [sa.and_(identity == identity_id, owns == owner) for identity, owns in VIDEO_PEOPLE]
    return sa.select(jobs).where(sa.or_(*same)).order_by(*BY_AGE)


def owners_of(identity_id: str) -> sa.CompoundSelect[Any]:
    """Whose identity this is by its records."""
    return sa.union(
        *(sa.select(owns).where(identity == identity_id, owns.is_not(None)) for identity, owns in VIDEO_PEOPLE)
    )


def takes_of(job_id: str) -> sa.Select[Any]:
    """The records that the same call made as this one, in their order. An index finds them by the key."""
    one = jobs.alias()
    same = [jobs.c[name] == one.c[name] for name in ("tenant", "dedupe_key", "request_id")]
    return sa.select(jobs).join(one, sa.and_(*same)).where(one.c.id == job_id).order_by(*BY_AGE)


def to_job(row: sa.RowMapping) -> Job:
    """A row as the record that the endpoint's parts exchange."""
    return _JOB.validate_python({**row, "further": row["further"] or ()})
