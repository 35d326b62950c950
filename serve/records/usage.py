"""Completed videos and GPU time of each tenant, by day. The totals remain after the videos are deleted."""

from __future__ import annotations

from datetime import UTC, date, datetime
from typing import Literal

import sqlalchemy as sa
from pydantic import BaseModel, Field

from serve.database import Database, dialect_insert
from serve.tables import usage


class TenantUsage(BaseModel):
    """A tenant's completed videos and GPU time over a range of days."""

    object: Literal["usage"] = Field("usage", description="The object type, always `usage`.")
    tenant: str = Field(description="The tenant's name.")
    videos: int = Field(description="Completed videos, including those that were deleted since.")
    gpu_seconds: float = Field(
        description="GPU time of all video attempts and trainings, however they ended. Videos that are denoised "
        "together share that time."
    )
    training_gpu_seconds: float = Field(0.0, description="The part of `gpu_seconds` that trained enrolled identities.")
    moderation_blocked: int = Field(0, description="Prompts, captions, photos and clips that moderation rejected.")


def add(
    connection: sa.Connection,
    tenant: str,
    at: float,
    *,
    gpu_seconds: float = 0.0,
    videos: int = 0,
    work: float = 0.0,
    training_seconds: float = 0.0,
    moderation_blocked: int = 0,
) -> None:
    """Add GPU time and completed videos to a tenant's usage totals for one UTC day.

    Args:
        at: A time in Unix seconds, which selects the day.
        gpu_seconds: The GPU time of videos. A replica without a GPU counts as one GPU.
        work: The sum of steps * frames * height * width over all clips that were generated for the completed videos.
        training_seconds: The GPU time of training.
        moderation_blocked: The number of rejections by moderation.
    """
    if not (videos or gpu_seconds or training_seconds or moderation_blocked):
        return
    values = {"tenant": tenant, "day": datetime.fromtimestamp(at, UTC).date()}
    added = {"videos": videos, "gpu_seconds": gpu_seconds, "work": work, "training_seconds": training_seconds}
    added["moderation_blocked"] = moderation_blocked
    sums = {name: usage.c[name] + value for name, value in added.items()}
    statement = dialect_insert(connection, usage).values(values | added)
    connection.execute(statement.on_conflict_do_update(index_elements=["tenant", "day"], set_=sums))


def read(database: Database, first: date, last: date, tenant: str | None) -> list[TenantUsage]:
    """Return a tenant's usage totals from day `first` to day `last`, inclusive.

    If `tenant` is None, return the totals of every tenant that has usage in that range.
    """
    sums = (sa.func.sum(usage.c[name]) for name in ("videos", "gpu_seconds", "training_seconds", "moderation_blocked"))
    query = sa.select(usage.c.tenant, *sums).where(usage.c.day.between(first, last))
    if tenant is not None:
        query = query.where(usage.c.tenant == tenant)
    with database.reading() as connection:
        rows = connection.execute(query.group_by(usage.c.tenant).order_by(usage.c.tenant)).all()
    return [
        TenantUsage(
            tenant=name,
            videos=videos,
            gpu_seconds=generation + training,
            training_gpu_seconds=training,
            moderation_blocked=blocked,
        )
        for name, videos, generation, training, blocked in rows
    ]
