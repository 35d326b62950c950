"""Stores take-downs in the database. A take-down is the record that forbids any use of a deleted photo or video.

*Lifting* it allows a photo again, and a *cascade* also deletes the videos that contain the item. Each record is copied
to the run directory, so that it survives a restore of the database. The column `in_run` says whether that copy is
current. `serve.deletion` describes the whole procedure.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, fields, replace

import sqlalchemy as sa

from magicid.utils import ids
from serve.database import Database, dialect_insert
from serve.records.deletion import record
from serve.records.deletion.deferred_take_downs import DeferredStore
from serve.records.deletion.deletion_requests import DeletionRequestStore
from serve.records.deletion.record import TakeDown
from serve.records.deletion.sender import AdminsTakeDown, Sender
from serve.schema import Job
from serve.tables import enrolment_photos, jobs, take_downs

SELECT = sa.select(*(take_downs.c[field.name] for field in fields(TakeDown)))


class TakenDown(Exception):
    """A take-down denies the photo, and the request does not lift it."""


class TakeDownStore:
    """Adds, finds and lifts take-downs, and copies them to the run."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.deferred = DeferredStore(database)
        self.people = DeletionRequestStore(database)

    @contextmanager
    def adding(self, take_down: TakeDown) -> Iterator[sa.Connection]:
        """Open the transaction that stores a take-down. No video is created meanwhile, so a cascade misses none."""
        with self._database.session() as connection:
            self._database.exclusively(connection, "create")
            yield connection
            values = asdict(replace(take_down, at=self._database.clock()))
            insert = dialect_insert(connection, take_downs).values(**values, in_run=False)
            connection.execute(insert.on_conflict_do_nothing())  # Two processes may settle one deferred request.

    def lift(self, sender: Sender, identity_id: str, item: str, connection: sa.Connection | None = None) -> None:
        """Lift a photo's take-downs, if it has any, with an audit entry. Use the transaction of `connection` if given.

        Raises:
            AdminsTakeDown: The sender lacks the authority for one of them, so none was lifted.
        """
        with self._database.session() if connection is None else nullcontext(connection) as session:
            in_force = session.execute(SELECT.filter_by(item=item, lifted=False).with_for_update()).all()
            if not in_force:
                return
            if not all(sender.acts_for(each.tenant) for each in in_force):
                raise AdminsTakeDown
            requests = sorted(each.request_id for each in in_force)
            these = sa.update(take_downs).where(take_downs.c.item == item, take_downs.c.request_id.in_(requests))
            session.execute(these.values(lifted=True, in_run=False))
            detail = {"photo_sha256": in_force[0].photo_sha256, "lifted_requests": requests}
            sender.audit(self._database, "photo.allow", identity_id, session, **detail)

    def find(self, **values: str | bool) -> list[TakeDown]:
        """Return the take-downs whose columns have these values."""
        with self._database.reading() as connection:
            return [TakeDown(*row) for row in connection.execute(SELECT.filter_by(**values))]

    def copy_to_run(self, run: str, **values: str) -> None:
        """Write the records that the run does not have yet, selected as by `find`. Raises StorageError."""
        for take_down in self.find(in_run=False, **values):
            record.write(run, take_down)
            with self._database.session() as connection:  # A take-down that was lifted meanwhile is written again.
                connection.execute(update_row(take_down).filter_by(lifted=take_down.lifted).values(in_run=True))


def update_row(take_down: TakeDown) -> sa.Update:
    """Return an UPDATE of this take-down's row."""
    return sa.update(take_downs).filter_by(item=take_down.item, request_id=take_down.request_id)


def check_not_taken_down(item: str, label: str, connection: sa.Connection) -> None:
    """Raise TakenDown if a take-down is in force for a photo's `photo_key` or its `label_key`."""
    if _exists(connection, (take_downs.c.item == item) | (take_downs.c.label == label), ~take_downs.c.lifted):
        raise TakenDown


def is_source_taken_down(connection: sa.Connection, job: Job, since: float) -> bool:
    """Return whether the photo or video from which a job starts was taken down at or after a Unix time."""
    key = record.source_key(job)
    return key is not None and _exists(
        connection, take_downs.c.item == key, take_downs.c.at >= since, ~take_downs.c.lifted
    )


def is_source_gone(connection: sa.Connection, job: Job) -> bool:
    """Return whether a new job's source is denied by now. Its request may have waited long for moderation."""
    source = job.request.source
    identity_id = str(job.target.identity_id)
    if source and source.kind == "video":
        return not _exists(connection, jobs.c.id == source.id)
    if source and ids.is_enrolled(identity_id):
        is_uploaded = (enrolment_photos.c.identity_id == identity_id, enrolment_photos.c.uri == source.uri)
        if _exists(connection, *is_uploaded):
            return False
    return is_source_taken_down(connection, job, 0.0)


def _exists(connection: sa.Connection, *conditions: sa.ColumnElement[bool]) -> bool:
    return bool(connection.scalar(sa.select(sa.exists().where(*conditions))))
