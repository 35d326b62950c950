"""Stores the take-downs of photos and videos in the database. `serve.take_downs` describes the rule."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, fields, replace

import sqlalchemy as sa

from magicid import ids
from serve.database import Database
from serve.schema import Job
from serve.tables import enrolment_photos, jobs, take_downs
from serve.take_downs import record
from serve.take_downs.record import TakeDown

SELECT = sa.select(*(take_downs.c[field.name] for field in fields(TakeDown)))


class TakeDownStore:
    """Adds and finds take-downs, and copies them to the run."""

    def __init__(self, database: Database) -> None:
        self._database = database

    @contextmanager
    def adding(self, take_down: TakeDown) -> Iterator[sa.Connection]:
        """Open the transaction that stores a take-down. No video is created meanwhile, so a cascade misses none."""
        with self._database.session() as connection:
            self._database.exclusively(connection, "create")
            yield connection
            values = asdict(replace(take_down, at=self._database.clock()))
            connection.execute(sa.insert(take_downs).values(**values, in_run=False))

    def find(self, **values: str | bool) -> list[TakeDown]:
        """Return the take-downs whose columns have these values."""
        with self._database.reading() as connection:
            return [TakeDown(*row) for row in connection.execute(SELECT.filter_by(**values))]

    def copy_to_run(self, run: str, **values: str) -> None:
        """Write the records that the run does not have yet, selected as by `find`. Raises StorageError."""
        for take_down in self.find(in_run=False, **values):
            record.write(run, take_down)
            this = sa.update(take_downs).filter_by(item=take_down.item, request_id=take_down.request_id)
            with self._database.session() as connection:
                connection.execute(this.values(in_run=True))


def is_source_taken_down(connection: sa.Connection, job: Job, since: float) -> bool:
    """Return whether the photo or video from which a job starts was taken down at or after a Unix time."""
    key = record.source_key(job)
    return key is not None and _exists(connection, take_downs.c.item == key, take_downs.c.at >= since)


def is_source_gone(connection: sa.Connection, job: Job) -> bool:
    """Return whether a new job's source is denied by now. Its request may have waited long for moderation."""
    source, identity_id = job.request.source, str(job.target.identity_id)
    if source and source.kind == "video":
        return not _exists(connection, jobs.c.id == source.id)
    if source and ids.is_enrolled(identity_id):
        is_uploaded = (enrolment_photos.c.identity_id == identity_id, enrolment_photos.c.uri == source.uri)
        if _exists(connection, *is_uploaded):
            return False
    return is_source_taken_down(connection, job, 0.0)


def _exists(connection: sa.Connection, *conditions: sa.ColumnElement[bool]) -> bool:
    return bool(connection.scalar(sa.select(sa.exists().where(*conditions))))
