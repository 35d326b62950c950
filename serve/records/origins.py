"""Finds out who requested a video. The audit log still knows that after the video is deleted or has expired."""

from __future__ import annotations

from dataclasses import dataclass

import sqlalchemy as sa

from serve.database import Database
from serve.tables import audit, jobs


@dataclass(frozen=True)
class Origin:
    """The request that created a video.

    Attributes:
        user: The request's `user`, if it had one.
        created_at: The time of the request, in Unix seconds.
        models: The video's model names, which contain its people's ids.
        is_stored: Whether the endpoint still has the video.
        is_same_file: Whether the traced file is, byte for byte, the stored video.
    """

    video_id: str
    tenant: str
    user: str | None
    created_at: float
    models: list[str]
    is_stored: bool
    is_same_file: bool


def find(database: Database, file_sha256: str, video_id: str | None) -> Origin | None:
    """Return the origin of the video with this id, or None if the database has no record of it.

    Without an id, as in files from earlier versions, the stored video with this SHA-256 is looked up.
    """
    if video_id and not video_id.isprintable():  # The id comes from a file, and PostgreSQL rejects a NUL character.
        return None
    is_video = jobs.c.id == video_id if video_id else jobs.c.video_sha256 == file_sha256
    with database.reading() as connection:
        job = connection.execute(sa.select(jobs.c.id, jobs.c.tenant, jobs.c.video_sha256).where(is_video)).first()
        is_creation = (audit.c.subject == (job.id if job else video_id), audit.c.action == "video.create")
        entry = connection.execute(sa.select(audit).where(*is_creation)).first()
    if entry is None:
        return None
    return Origin(
        video_id=entry.subject,
        tenant=job.tenant if job else entry.tenant,  # A job is moved to another name if its tenant's name is reused.
        user=entry.detail.get("user"),
        created_at=entry.at,
        models=[adapter["model"] for adapter in (entry.detail, *entry.detail.get("further", ()))],
        is_stored=job is not None,
        is_same_file=job is not None and job.video_sha256 == file_sha256,
    )
