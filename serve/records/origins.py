"""Finds out who requested a video. The audit log still knows that after the video is deleted or has expired."""

from __future__ import annotations

from dataclasses import dataclass, replace

import sqlalchemy as sa

from serve.database import Database
from serve.records import lineages
from serve.schema import Lineage
from serve.tables import audit, jobs

_ID_DIGITS = 32


@dataclass(frozen=True)
class Origin:
    """The request that created a video.

    Attributes:
        user: The request's `user`, if it had one.
        created_at: The time of the request, in Unix seconds.
        models: The video's model names, which contain its people's ids.
        is_stored: Whether the endpoint still has the video.
        is_same_file: Whether the traced file is, byte for byte, the stored video.
        lineage: The photo and the earlier videos that the video contains.
    """

    video_id: str
    tenant: str
    user: str | None
    created_at: float
    models: list[str]
    is_stored: bool
    is_same_file: bool
    lineage: Lineage

    @property
    def identity_id(self) -> str | None:
        """The identity of the video's first adapter, or None for the base model."""
        return lineages.identity_in(self.models[0])


def find_by_prefix(database: Database, digits: str) -> list[Origin]:
    """Return the origins of the videos whose ids start with these hexadecimal digits, after `video_`."""
    first, last = (f"video_{digits.ljust(_ID_DIGITS, filler)}" for filler in "0f")  # A range can use the index.
    query = sa.select(audit.c.subject).where(audit.c.subject.between(first, last)).distinct()
    with database.reading() as connection:
        video_ids = sorted(connection.scalars(query))
    return [origin for video_id in video_ids if (origin := find(database, "", video_id))]


def find(database: Database, file_sha256: str, video_id: str | None) -> Origin | None:
    """Return the origin of the video with this id, or None if the database has no record of it.

    Without an id, as in files from earlier versions, the stored video with this SHA-256 is looked up.
    """
    if not (video_id or file_sha256).isprintable():  # It may come from a file, and PostgreSQL rejects a NUL character.
        return None
    is_video = jobs.c.id == video_id if video_id else jobs.c.video_sha256 == file_sha256
    with database.reading() as connection:
        job = connection.execute(sa.select(jobs.c.id, jobs.c.tenant, jobs.c.video_sha256).where(is_video)).first()
        entry = lineages.creation_entry(connection, job.id if job else video_id)
        if entry is None:
            return None
        chain = lineages.ending_with(connection, entry.subject)
    *earlier, video = chain.videos
    return Origin(
        video_id=entry.subject,
        # If a new tenant reuses a deleted tenant's name, the old jobs are relabelled, but their audit entries are not.
        tenant=job.tenant if job else entry.tenant,
        user=video.user,
        created_at=entry.at,
        models=list(video.models),
        is_stored=job is not None,
        is_same_file=job is not None and job.video_sha256 == file_sha256,
        lineage=replace(chain, videos=tuple(earlier)),
    )
