"""Whether there is room for more videos in the queue, and when to come back."""

from __future__ import annotations

import sqlalchemy as sa

from magicid.errors import MagicIDError
from serve.database import jobs
from serve.schema import OPEN

_RECENT = 16  # ends that tell how fast the queue moves


class CapacityError(MagicIDError):
    """No more videos for now.

    Attributes:
        code: why, in one word for programs.
        retry_after_s: when there may be room.
    """

    code: str

    def __init__(self, problem: str, retry_after_s: float, action: str = "") -> None:
        super().__init__(problem, action or f"try again in {retry_after_s:.0f} s")
        self.retry_after_s = retry_after_s


class QueueFull(CapacityError):
    """All tenants together have too many open videos."""

    code = "queue_full"


class QuotaExceeded(CapacityError):
    """This tenant has too many open videos."""

    code = "quota_exceeded"


def check_room(
    connection: sa.Connection,
    tenant: str,
    limit: float,
    max_queued: int,
    *,
    wanted: int,
    now: float,
    longest_s: float,
) -> None:
    """See that so many more jobs may be made: all of them or none.

    Args:
        limit: open jobs of this tenant.
        max_queued: open jobs of all tenants.
        wanted: how many are to be made.
        longest_s: what is said at most about when to come back.

    Raises:
        QueueFull, QuotaExceeded: it may not.
    """
    count = sa.select(sa.func.count()).select_from(jobs).where(jobs.c.status.in_(OPEN))
    more = f" and {wanted} more do not fit" if wanted > 1 else ""
    for found, most, whose, refused in (
        (count, max_queued, "videos", QueueFull),
        (count.where(jobs.c.tenant == tenant), limit, "of your videos", QuotaExceeded),
    ):
        there = connection.execute(found).scalar_one()
        if there + wanted > most:
            problem = f"{there} {whose} are waiting or running{more}: {most} are allowed"
            raise refused(problem, room_in_s(connection, there + wanted - most, now, longest_s))


def room_in_s(connection: sa.Connection, ends_needed: float, now: float, longest_s: float) -> float:
    """A guess at when so many videos have ended: by the mean gap between recent ends, at least a second."""
    query = sa.select(jobs.c.completed_at).where(jobs.c.completed_at.is_not(None))
    ends = connection.execute(query.order_by(jobs.c.completed_at.desc()).limit(_RECENT)).scalars().all()
    gap = (now - ends[-1]) / len(ends) if ends else longest_s
    return max(1.0, min(gap * ends_needed, longest_s))
