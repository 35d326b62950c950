"""Remembers the attempts to create a video that were rejected with a retryable error, until their retries arrive.

A retry carries no id of its call. Without these rows, the retry of a rejected attempt would look like the retry of an
earlier, identical request whose response was lost.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass

import sqlalchemy as sa

from serve.database import Database
from serve.tables import rejected_attempts

MAX_PER_TENANT = 1000
KEPT_S = 180.0  # This is longer than the `openai` client waits before a retry.


@dataclass(frozen=True)
class Attempt:
    """One attempt of a client's call. `retry_count` is 0 for the first attempt."""

    tenant: str
    body_sha256: str
    retry_count: int


class RejectedAttempts:
    """Stores one row for each rejected attempt, so that concurrent identical calls do not share one."""

    def __init__(self, database: Database, clock: Callable[[], float]) -> None:
        self._database = database
        self._clock = clock

    def add(self, attempt: Attempt) -> bool:
        """Remember a rejected attempt. Return False, without any write, if its tenant has too many already."""
        now = self._clock()
        is_live = (rejected_attempts.c.tenant == attempt.tenant, rejected_attempts.c.expires_at > now)
        with self._database.reading() as connection:
            if connection.execute(sa.select(sa.func.count()).where(*is_live)).scalar_one() >= MAX_PER_TENANT:
                return False
        with self._database.session() as connection:
            connection.execute(sa.insert(rejected_attempts).values(**asdict(attempt), expires_at=now + KEPT_S))
        return True

    def take(self, attempt: Attempt) -> bool:
        """Return whether such an attempt was rejected, and forget it. If there is none, this writes nothing."""
        matches = [rejected_attempts.c[name] == value for name, value in asdict(attempt).items()]
        query = sa.select(rejected_attempts.c.id).where(*matches, rejected_attempts.c.expires_at > self._clock())
        with self._database.reading() as connection:
            if connection.execute(query).first() is None:
                return False
        unclaimed = query.limit(1).with_for_update(skip_locked=True)
        with self._database.session() as connection:
            row_id = connection.execute(unclaimed).scalar()
            return connection.execute(sa.delete(rejected_attempts).where(rejected_attempts.c.id == row_id)).rowcount > 0

    def remove_expired(self) -> None:
        """Delete the attempts whose retries did not arrive, because their hashes derive from the tenants' data."""
        with self._database.session() as connection:
            connection.execute(sa.delete(rejected_attempts).where(rejected_attempts.c.expires_at <= self._clock()))
