"""Enforce the limits on the number of unfinished videos, and estimate when a rejected client should retry."""

from __future__ import annotations

import sqlalchemy as sa

from magicid.errors import MagicIDError
from serve.schema import OPEN
from serve.tables import jobs

_RECENT = 16  # The number of recently finished jobs from which the queue's speed is estimated.


class CapacityError(MagicIDError):
    """The server cannot accept more videos, identities or trainings right now.

    Attributes:
        code: The machine-readable error code.
        retry_after_s: The estimated seconds until a retry may succeed.
    """

    code: str

    def __init__(self, problem: str, retry_after_s: float, action: str = "") -> None:
        super().__init__(problem, action or f"try again in {retry_after_s:.0f} s")
        self.retry_after_s = retry_after_s


class QueueFull(CapacityError):
    """The server has reached its limit on queued and running videos, counted over all tenants."""

    code = "queue_full"


class QuotaExceeded(CapacityError):
    """This tenant has reached its limit on identities, or on queued and running videos or trainings."""

    code = "quota_exceeded"


def check_capacity(
    connection: sa.Connection,
    tenant: str,
    limit: float,
    max_queued: int,
    *,
    new_jobs: int,
    now: float,
    longest_s: float,
) -> None:
    """Check that the new jobs exceed neither the server's nor the tenant's limit on open (queued or running) jobs.

    Args:
        limit: The maximum number of open jobs of this tenant.
        max_queued: The maximum number of open jobs of all tenants together.
        new_jobs: The number of jobs to create.
        longest_s: The upper bound of the suggested retry delay, in seconds.

    Raises:
        QueueFull, QuotaExceeded: The jobs do not fit.
    """
    count = sa.select(sa.func.count()).select_from(jobs).where(jobs.c.status.in_(OPEN))
    suffix = f" and {new_jobs} more do not fit" if new_jobs > 1 else ""
    for query, maximum, subject, error_type in (
        (count, max_queued, "videos", QueueFull),
        (count.where(jobs.c.tenant == tenant), limit, "of your videos", QuotaExceeded),
    ):
        open_jobs = connection.execute(query).scalar_one()
        if open_jobs + new_jobs > maximum:
            problem = f"{open_jobs} {subject} are waiting or running{suffix}: {maximum} are allowed"
            raise error_type(
                problem, seconds_until_capacity(connection, open_jobs + new_jobs - maximum, now, longest_s)
            )


def seconds_until_capacity(connection: sa.Connection, ends_needed: float, now: float, longest_s: float) -> float:
    """Estimate how many seconds it will take until `ends_needed` more videos have finished.

    The estimate uses the rate at which recent videos finished. It is capped at `longest_s` and is at least 1.
    """
    query = sa.select(jobs.c.completed_at).where(jobs.c.completed_at.is_not(None))
    ends = connection.execute(query.order_by(jobs.c.completed_at.desc()).limit(_RECENT)).scalars().all()
    gap = (now - ends[-1]) / len(ends) if ends else longest_s
    return max(1.0, min(gap * ends_needed, longest_s))
