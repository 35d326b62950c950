"""How many videos of each person a second recogniser took for them. It stays when the videos are gone."""

from __future__ import annotations

from dataclasses import dataclass

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql, sqlite

from serve.database import verified
from serve.schema import Job


@dataclass(frozen=True)
class Verified:
    """Of one version of a person's adapter: videos that were compared with the photos, and those that were verified."""

    identity_id: str
    version: str
    videos: int
    verified: int


def note(connection: sa.Connection, job: Job) -> None:
    """Add a finished video, in the transaction that ends it; a blend of several people says nothing of one of them."""
    if job.made is None or (len(list(filter(None, job.made.people))) > 1 and not job.request.people):
        return
    insert = postgresql.insert if connection.dialect.name == "postgresql" else sqlite.insert
    for each, found in zip(job.adapters, job.made.people):
        if found is None or found.verified is None:
            continue
        whose = {"identity_id": each.target.identity_id, "version": each.target.version, "tenant": job.tenant}
        added = {"videos": 1, "verified": int(found.verified)}
        sums = {name: verified.c[name] + value for name, value in added.items()}
        statement = insert(verified).values(whose | added)
        connection.execute(statement.on_conflict_do_update(index_elements=list(whose), set_=sums))


def read(connection: sa.Connection, tenant: str | None) -> list[Verified]:
    """The sums of a tenant's videos; None: of everybody's."""
    whose, sums = (verified.c.identity_id, verified.c.version), (verified.c.videos, verified.c.verified)
    query = sa.select(*whose, *map(sa.func.sum, sums)).group_by(*whose).order_by(*whose)
    if tenant is not None:
        query = query.where(verified.c.tenant == tenant)
    return [Verified(*row) for row in connection.execute(query).all()]
