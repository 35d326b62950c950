"""Carries the enrolments and their charges over to a run with other adapters and another ledger.

The endpoint charges a tenant for the GPU time by which the ledger exceeds an enrolment's `charged_seconds`. Setting
that column to the new ledger's total therefore makes the operator's retraining free. Functions raise StorageError.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from magicid import storage
from magicid.errors import StorageError
from magicid.people.enrolment_queue import QUEUE, UPLOADS
from magicid.runs import charges, ledger
from magicid.runs.directory import Run
from serve.backup import database_copy, files, folders, people
from serve.database import Database
from serve.enrolment import progress
from serve.records import enrolment_rows as rows
from serve.records.deletion.take_downs import TakeDownStore
from serve.records.enrolment_photos import PhotoStore
from serve.records.enrolment_rows import Enrolment
from serve.records.enrolments import EnrolmentLimits, EnrolmentStore
from serve.run_migration.pair import served_recipe
from serve.served_run import base_name, has_enrolled_people
from serve.settings import ServeSettings
from serve.tables import enrolments, jobs, removals

_NOT_MOVED = "The server now has another video model, for which this person has no adapter. Train again."


class Stores:
    """The parts of the endpoint's database that a migration uses, with the endpoint's settings."""

    def __init__(self, database: Database, settings: ServeSettings) -> None:
        recipe = served_recipe(settings)
        limits = EnrolmentLimits(settings.max_identities, settings.max_trainings)
        self.database = database
        self.settings = settings
        self.enrolments = EnrolmentStore(database, base_name(settings, recipe), limits)
        self.photos = PhotoStore(database, recipe.identities.max_photos)
        self.take_downs = TakeDownStore(database)


@contextmanager
def open_stores(settings: ServeSettings, *, is_dry_run: bool = False) -> Iterator[Stores | None]:
    """Open the endpoint's database. Yield None if none is named, the run needs none, and the default is not its own."""
    run = Run(folders.absolute(settings.adapters))
    is_named = bool({"data", "database"} & settings.model_fields_set)
    with ExitStack() as stack:
        stack.enter_context(database_copy.database_errors("repeat the command"))
        database = stack.enter_context(closing(Database(settings.database_url)))
        problem = f"the database {database.name} is missing, is damaged or belongs to another run"
        if database_copy.is_readable(database):
            if is_dry_run:  # Its schema may be an earlier release's, which a dry run must not change.
                file = Path(stack.enter_context(tempfile.TemporaryDirectory()), folders.DATABASE)
                database_copy.snapshot(database, file)
                database = stack.enter_context(database_copy.open_file(file))
            database.migrate()
            if has_enrolled_people(database, run.location) and (is_named or _has_served(database, run)):
                yield Stores(database, settings)
                return
        if is_named or storage.list_names(run.path(UPLOADS)):
            raise StorageError(problem, "add the server's data=FOLDER or database=URL")
        yield None


def _has_served(database: Database, run: Run) -> bool:
    """Return whether the database has any enrolment, or a video of one of the run's adapters."""
    video = sa.exists().where(jobs.c.location.startswith(f"{run.location}/", autoescape=True))
    with database.reading() as connection:
        return bool(connection.scalar(sa.select(video | sa.select(enrolments).exists())))


def discarded_uploads(stores: Stores) -> set[str]:
    """Return the paths of the deleted or replaced uploads that some linked run may still hold."""
    with stores.database.reading() as connection:
        return set(connection.scalars(sa.select(removals.c.id).where(removals.c.in_run)))


def settle(stores: Stores, run: Run) -> None:
    """Record the outcomes and the GPU time of the served run's trainings that the endpoint has not seen yet."""
    store = stores.enrolments
    records = ledger.read(run)
    for enrolment in store.of_all_tenants(only_in_queue=False):
        record = records.get(enrolment.identity_id)
        if record and progress.would_change(enrolment, record, store.clock()):
            progress.apply(store, run, record, stores.photos.of(enrolment.identity_id))
    for id_hash, device_seconds in charges.pending(run):
        store.charge_deleted(id_hash, device_seconds)
        charges.remove(run, id_hash, device_seconds)


def follow(stores: Stores, run: Run) -> None:
    """Make the enrolments agree with the run that is served from now on. Repeating this changes nothing."""
    records = ledger.read(run)
    names = [enrolment.identity_id for enrolment in stores.enrolments.of_all_tenants(only_in_queue=False)]
    has_adapter = dict(zip(names, files.for_each(lambda name: bool(people.finished_versions(run, name)), names)))
    with stores.database.session() as connection:
        for enrolment in rows.fetch(connection, rows.SELECT):
            name = enrolment.identity_id
            rows.update(connection, enrolment, **_columns(enrolment, records.get(name), has_adapter[name]))
    for folder in (QUEUE, charges.FOLDER):  # The endpoint writes the rows of its tenants' own trainings again.
        storage.remove(run.path(folder))


def _columns(enrolment: Enrolment, record: ledger.Record | None, has_adapter: bool) -> dict[str, Any]:
    total = record.device_seconds if record else 0.0
    latest_training_s = enrolment.charged_seconds - enrolment.earlier_seconds
    values: dict[str, Any] = {"charged_seconds": total, "earlier_seconds": total - latest_training_s}
    if record:  # The operator's training must not count as one that the tenant is waiting for.
        values["revision"] = max(enrolment.revision, record.revision + enrolment.is_open)
    if enrolment.status == rows.READY and not has_adapter:
        values |= people.ended(rows.FAILED, "training_failed", _NOT_MOVED)
    elif enrolment.error_message == _NOT_MOVED and has_adapter:
        values |= people.ended(rows.READY)
    return values
