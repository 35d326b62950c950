"""The queue of files that are still to be removed, because their video or uploaded photo was deleted or has expired.

The item's database row is deleted first. No route serves an item without its row, so its files can follow later.

A removal's *causes* let a deletion find its own files in the queue. They are `EXPIRED` or the hash of the deleted
photo or video, and the id hashes of the people whom the files show.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass

import sqlalchemy as sa

from magicid.people.privacy.blocks import id_hash
from serve import clips
from serve.database import Database, dialect_insert
from serve.records.deletion import personal_data
from serve.tables import enrolment_photos, jobs, removals

EXPIRED = "expired"
BATCH = 500  # Rows per statement. Databases limit the number of a statement's parameters.


@dataclass(frozen=True)
class Removal:
    """The files of one video or upload, relative to the run if `in_run` is set, and otherwise to the clip storage."""

    id: str
    in_run: bool
    uris: list[str]


def discard_videos(connection: sa.Connection, job_ids: Sequence[str], cause: str = "") -> int:
    """Delete videos' rows and queue their files, in the caller's transaction. Return how many of them existed."""
    people = [identity for identity, _ in personal_data.VIDEO_PEOPLE]
    query = sa.select(jobs.c.id, jobs.c.fence, jobs.c.video_uri, *people).order_by(jobs.c.id).with_for_update()
    ordered = sorted(job_ids)  # This is the lock order of heartbeats.
    count = 0
    for start in range(0, len(ordered), BATCH):
        rows = connection.execute(query.where(jobs.c.id.in_(ordered[start : start + BATCH]))).all()
        files = [(Removal(row.id, False, clips.files_of(row.id, row.fence, row.video_uri)), row[3:]) for row in rows]
        _add(connection, files, cause)
        personal_data.remove_videos(connection, [row.id for row in rows])
        count += len(rows)
    return count


def discard_upload(connection: sa.Connection, identity_id: str, sha256: str, cause: str) -> bool:
    """Delete an upload's row and queue its file, in the caller's transaction. Return whether it existed."""
    is_photo = (enrolment_photos.c.identity_id == identity_id, enrolment_photos.c.sha256 == sha256)
    uris = connection.scalars(sa.delete(enrolment_photos).where(*is_photo).returning(enrolment_photos.c.uri)).all()
    _add(connection, [(Removal(uri, True, [uri]), [identity_id]) for uri in uris], cause)
    return bool(uris)


def _add(connection: sa.Connection, files: Sequence[tuple[Removal, Sequence[str | None]]], cause: str) -> None:
    rows = [
        asdict(removal) | {"causes": " ".join([cause, *map(id_hash, filter(None, people))]), "attempted_at": 0.0}
        for removal, people in files
        if removal.uris
    ]
    if rows:
        connection.execute(dialect_insert(connection, removals).on_conflict_do_nothing(), rows)


class RemovalQueue:
    """Reads and finishes the queued removals. An empty `cause` selects all of them."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def has(self, cause: str) -> bool:
        """Return whether a removal is queued."""
        with self._database.reading() as connection:
            return bool(connection.scalar(sa.select(sa.exists().where(removals.c.causes.contains(cause)))))

    def claim_batches(self, cause: str, size: int) -> Iterator[list[Removal]]:
        """Yield each removal once. It then moves to the end of the queue, so that failing ones never block the rest."""
        now = self._database.clock()
        query = sa.select(removals.c.id, removals.c.in_run, removals.c.uris).order_by(removals.c.attempted_at)
        query = query.where(removals.c.causes.contains(cause), removals.c.attempted_at < now).limit(size)
        while True:
            with self._database.session() as connection:
                batch = [Removal(*row) for row in connection.execute(query.with_for_update(skip_locked=True))]
                if not batch:
                    return
                connection.execute(sa.update(removals).where(_is_in(batch)).values(attempted_at=now))
            yield batch

    def finish(self, done: Sequence[Removal]) -> None:
        """Forget the removals whose files are gone."""
        with self._database.session() as connection:
            connection.execute(sa.delete(removals).where(_is_in(done)))


def _is_in(batch: Sequence[Removal]) -> sa.ColumnElement[bool]:
    return removals.c.id.in_([removal.id for removal in batch])
