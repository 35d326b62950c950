"""The changes of a job's status that a client, a worker and the dispatcher share: ending, cancelling and requeueing."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import sqlalchemy as sa

from serve.records.job_rows import enqueue_webhook, update
from serve.schema import ATTEMPTS_EXHAUSTED, CANCELLED, FAILED, OPEN, QUEUED


@dataclass(frozen=True)
class JobTransitions:
    """Changes the status of a job whose row the caller has locked, inside the caller's transaction.

    Each method returns the job's new row. `JobStore` describes the attributes.
    """

    max_attempts: int
    retention_s: float
    clock: Callable[[], float]

    def end(self, connection: sa.Connection, row: sa.RowMapping, status: str, **values: Any) -> sa.RowMapping:
        """Set a job's final status and queue its webhook. A requested cancellation overrides any other outcome."""
        if row["cancel_requested"]:
            status = FAILED
            values = {"error_code": CANCELLED, "error_message": "the video was cancelled"}
        now = self.clock()
        ended = {"completed_at": now, "expires_at": now + self.retention_s, "worker": None, "lease_until": None}
        row = update(connection, row, status=status, **ended, **values)
        if row["webhook_url"]:
            enqueue_webhook(connection, row)
        return row

    def cancel(self, connection: sa.Connection, row: sa.RowMapping) -> sa.RowMapping:
        """End a queued job, or flag a running job so that its worker stops it. Leave a finished job unchanged."""
        if row["status"] in OPEN:
            row = update(connection, row, cancel_requested=True)
        return self.end(connection, row, FAILED) if row["status"] == QUEUED else row

    def requeue(self, connection: sa.Connection, row: sa.RowMapping, *, broken: bool) -> sa.RowMapping:
        """Return a job to the queue.

        The job fails instead if its cancellation was requested, or if `broken` is true and it has no attempts left.
        """
        if row["cancel_requested"] or (broken and row["attempt"] >= self.max_attempts):
            message = f"this video was interrupted {row['attempt']} times: request it again"
            return self.end(connection, row, FAILED, error_code=ATTEMPTS_EXHAUSTED, error_message=message)
        cleared = dict.fromkeys(("worker", "lease_until", "started_at"))
        return update(connection, row, status=QUEUED, attempt=row["attempt"] + 1, progress=0, **cleared)
