"""Counts how many of each person's videos passed face verification. The counts remain after the videos expire."""

from __future__ import annotations

from dataclasses import dataclass

import sqlalchemy as sa

from serve.database import dialect_insert
from serve.schema import Job
from serve.tables import verified


@dataclass(frozen=True)
class VerificationCounts:
    """For one adapter version, the number of videos compared with the person's photos, and how many passed."""

    identity_id: str
    version: str
    videos: int
    verified: int


def add(connection: sa.Connection, job: Job) -> None:
    """Add a finished video to its people's face verification counts. Call this in the transaction that ends the job.

    A video that blends several people's adapters into one face is not counted.
    """
    if job.made is None or (len(list(filter(None, job.made.people))) > 1 and not job.request.people):
        return
    for adapter, likeness in zip(job.adapters, job.made.people):
        if likeness is None or likeness.verified is None:
            continue
        key_columns = {
            "identity_id": adapter.target.identity_id,
            "version": adapter.target.version,
            "tenant": job.tenant,
        }
        added = {"videos": 1, "verified": int(likeness.verified)}
        sums = {name: verified.c[name] + value for name, value in added.items()}
        statement = dialect_insert(connection, verified).values(key_columns | added)
        connection.execute(statement.on_conflict_do_update(index_elements=list(key_columns), set_=sums))


def read(connection: sa.Connection, tenant: str | None) -> list[VerificationCounts]:
    """Return the face verification counts of each adapter version for one tenant, or for all if `tenant` is None."""
    key_columns = (verified.c.identity_id, verified.c.version)
    sums = (verified.c.videos, verified.c.verified)
    query = sa.select(*key_columns, *map(sa.func.sum, sums)).group_by(*key_columns).order_by(*key_columns)
    if tenant is not None:
        query = query.where(verified.c.tenant == tenant)
    return [VerificationCounts(*row) for row in connection.execute(query).all()]
