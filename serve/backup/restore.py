"""Restores a backup.

The backup's rows are corrected in a temporary database, which replaces the endpoint's database in one transaction at
the end. Withdrawals and deletions reach the run before any adapter does. An interrupted restore therefore serves no one
who is denied, and repeating it gives the same result.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import sqlalchemy as sa

from magicid import storage
from magicid.errors import StorageError
from magicid.people import permission
from magicid.people.blocks import id_hash
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from magicid.storage import join, public_name
from serve.backup import database_copy, denials, files, folders, later_rows, people, pg_dump, run_files, videos
from serve.backup.folders import Backup
from serve.database import Database, audit, enrolments
from serve.enrolment import consent
from serve.records import enrolment_rows, personal_data
from serve.records.audit import AuditEntry
from serve.records.enrolments import EnrolmentLimits, EnrolmentStore
from serve.settings import ServeSettings

_LEASE_S = 20.0
_DENIALS = ("identity.delete", "identity.block", "identity.unblock", "video.delete")
_ACCESS_CHANGES = ("tenant.remove", "tenant.revoke", "tenant.set")


@dataclass(frozen=True)
class Restored:
    """What the operator must know after a restore.

    Attributes:
        later_people: The ids of the people who enrolled after the backup, and who were added to the database.
        lost_adapters: The ids of the people who were ready, but have no adapter in the run or in the backup.
        undone: The removals, revocations and changes of tenants that the restore has undone. None if the replaced
            database was unreadable or new, so that they are unknown.
    """

    later_people: list[str]
    lost_adapters: list[str]
    undone: list[AuditEntry] | None


def restore(
    settings: ServeSettings, backup: Backup, dump: str | None = None, report: Callable[[str], None] = lambda _: None
) -> Restored:
    """Restore a backup to the database, the clips and the run that the settings name. The endpoint must be stopped.

    Args:
        dump: The location of the database's `pg_dump` file, if the backup has no database.
        report: Receives a message if the restore has to wait.

    Raises:
        LeaseError: A job is running.
        StorageError: The endpoint is running, the backup is damaged or belongs to another run, or a copy failed.
    """
    run = Run(folders.absolute(settings.adapters))
    backup.check_files()
    _check_same_run(backup, run)
    with ExitStack() as stack:
        stack.enter_context(database_copy.database_errors("remove the cause, and repeat the command"))
        temporary = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        restored = stack.enter_context(database_copy.open_file(_fetch_database(backup, dump, temporary)))
        _migrate_backup(restored, backup)
        database = stack.enter_context(closing(Database(settings.database_url)))
        database_copy.check_unused(database)
        lease = Lease.take(run, _LEASE_S, report)
        stack.callback(lease.release)

        backed_up = _enrolled_ids(restored)
        later_log = _carry_over(database, restored, temporary / "replaced.sqlite", run, backup)
        with restored.session() as connection:
            outdated = run_files.restore(backup, run, _denial_log(connection))
            lost, unused = _correct_rows(connection, backup, run, settings.clips_location, outdated, restored.clock())
        _copy_permissions(restored, run, settings)
        _restore_certificate(backup, Path(settings.data, folders.CERTIFICATE))

        lease.check()
        database_copy.check_unused(database)
        database_copy.replace(database, restored)
        files.for_each(storage.remove, unused)
        undone = None if later_log is None else [entry for entry in later_log if entry.action in _ACCESS_CHANGES]
        return Restored(sorted(_enrolled_ids(restored) - backed_up), lost, undone)


def _check_same_run(backup: Backup, run: Run) -> None:
    markers = [files.read_if_present(join(each, "run.json")) for each in (run.location, backup.run_location)]
    valid = [json.loads(data) for data in markers if data and files.is_valid("run.json", data)]
    if len({(marker.get("base_sha256"), marker.get("recipe_sha256")) for marker in valid}) > 1:
        problem = f"{public_name(run.location)} has another recipe or base model than the run in the backup"
        raise StorageError(problem, "give adapters= the run that was backed up, or an empty folder")


def _fetch_database(backup: Backup, dump: str | None, temporary: Path) -> Path:
    file = temporary / folders.DATABASE
    if backup.database and dump:
        raise StorageError(f"{public_name(backup.location)} has its own database", "leave out --dump")
    if backup.database:
        storage.download(join(backup.location, backup.database), file)
        backup.check_hash(backup.database, storage.sha256_file(file))
    elif dump:
        storage.download(dump, temporary / "dump")
        pg_dump.convert(temporary / "dump", file)
    else:
        raise StorageError(f"{public_name(backup.location)} has no database", "give that day's pg_dump file as --dump")
    return file


def _migrate_backup(restored: Database, backup: Backup) -> None:
    if not database_copy.is_readable(restored):
        raise backup.damage("the database")
    with restored.reading() as connection:
        database_copy.check_revision(connection, "the backup")
    restored.migrate()
    with restored.session() as connection:  # A plain copy of a database has it. Names may clash until `free_names`.
        connection.exec_driver_sql("drop index if exists enrolments_by_name")


def _enrolled_ids(database: Database) -> set[str]:
    with database.reading() as connection:
        return set(connection.execute(sa.select(enrolments.c.identity_id)).scalars())


def _denial_log(connection: sa.Connection) -> list[AuditEntry]:
    query = sa.select(audit).where(audit.c.action.in_(_DENIALS)).order_by(audit.c.id)
    return [AuditEntry(**row) for row in connection.execute(query).mappings()]


def _carry_over(
    database: Database, restored: Database, file: Path, run: Run, backup: Backup
) -> list[AuditEntry] | None:
    """Restore the run's consent files, and save what only the replaced database knows.

    Returns:
        Its audit entries since the backup, or None if it is unreadable or was created anew.
    """
    is_readable = database_copy.is_readable(database)
    if is_readable:
        database_copy.snapshot(database, file)
    denials.restore_consent(run.location, folders.run_copies(backup))
    with database_copy.open_file(file) as replaced:
        replaced.migrate()
        with replaced.reading() as source, restored.session() as target:
            is_continued = is_readable and later_rows.continues(source, target)
            later_log = later_rows.carry_over(source, target)
            known = [
                each
                for connection in (target, source)
                for each in enrolment_rows.fetch(connection, enrolment_rows.SELECT)
            ]
            latest = {enrolment.identity_id: enrolment for enrolment in known}
            denials.repeat_lost_denials(run.location, latest.values(), _denial_log(target))
    return later_log if is_continued else None


def _correct_rows(
    connection: sa.Connection, backup: Backup, run: Run, clips: str, outdated: Collection[str], now: float
) -> tuple[list[str], Sequence[str]]:
    """Make the rows agree with the run and the clips. Return the people without an adapter, and the unused files."""
    unused = videos.restore(connection, backup, clips, _denial_log(connection), lambda name: id_hash(name) in outdated)
    for table in personal_data.TABLES.values():
        for column in () if table.retained else table.columns:
            for identity_id in connection.execute(sa.select(column).distinct()).scalars().all():
                if identity_id and id_hash(identity_id) in outdated:
                    personal_data.remove_person(connection, identity_id)
    state = people.read_state(run)
    refusals = permission.read(run.location)
    people.free_names(connection)
    people.adopt(connection, state, refusals, now)
    lost = people.correct(connection, run, state, refusals)
    return lost, [*unused, *map(run.path, people.unused_uploads(connection, state))]


def _copy_permissions(restored: Database, run: Run, settings: ServeSettings) -> None:
    """Copy the run's withdrawals and blocks to the enrolments, as the endpoint does within a minute of its start."""
    store = EnrolmentStore(restored, settings.base, EnrolmentLimits(settings.max_identities, settings.max_trainings))
    refusals = permission.read(run.location)
    for enrolment in store.of_all_tenants(only_in_queue=False):
        consent.refreshed(store, enrolment, refusals)


def _restore_certificate(backup: Backup, folder: Path) -> None:
    """Put the self-signed certificate back, so that the earlier videos still verify against the endpoint's root."""
    if names := backup.files_in(folders.CERTIFICATE):
        folders.make_private(str(folder))
        files.put_back(backup, folders.CERTIFICATE, names, str(folder))
        for name in names:
            os.chmod(folder / name, 0o600)
