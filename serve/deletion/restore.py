"""Applies the recorded take-downs and deletions after a restore, so that no deleted item returns.

A take-down records that a photo or a video was deleted. It is stored twice: as a row in the database, and as a file in
the run directory. After the restore of a backup, either side may lack the newer ones. A take-down with a *cascade* also
covers the videos that contain its item. A *lifted* take-down allows its photo again, but brings nothing back.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import sqlalchemy as sa
from pydantic import TypeAdapter, ValidationError

from magicid import storage
from magicid.operations.deletion import sweep
from magicid.people.privacy import taken_down
from magicid.people.privacy.blocks import id_hash
from magicid.runs import _links, deletions
from magicid.runs.directory import Run
from magicid.utils._threads import in_parallel
from serve.deletion.removal import Failures
from serve.records.deletion import cascade, personal_data, record, removals
from serve.records.deletion.record import TakeDown
from serve.records.deletion.take_downs import SELECT, update_row
from serve.records.job_rows import to_job
from serve.tables import audit, enrolment_photos, enrolments, jobs, take_downs
from serve.tables import removals as removals_table

_RECORD = TypeAdapter(TakeDown)


@dataclass(frozen=True)
class _History:
    """The take-downs of the database and the run together.

    Attributes:
        latest: The newest take-down of each item, by the item's key.
        latest_cascades: The newest take-down with a cascade, for each item that has one.
        recovered: The take-downs that only the run had. The restored audit log lacks their entries.
    """

    latest: dict[str, TakeDown]
    latest_cascades: dict[str, TakeDown]
    recovered: set[TakeDown]

    def audit_if_recovered(
        self, connection: sa.Connection, take_down: TakeDown, action: str, subject: str, **detail: Any
    ) -> None:
        """Write the missing audit entry of a recovered take-down, with its original time and sender."""
        if take_down in self.recovered:
            request = {"at": take_down.at, "tenant": take_down.tenant, "request_id": take_down.request_id}
            connection.execute(sa.insert(audit).values(**request, action=action, subject=subject, detail=detail))


def reapply_after_restore(connection: sa.Connection, run: str, report: Callable[[str], None]) -> set[str]:
    """Remove the rows of the photos and videos that the run or the database records as taken down. Raises StorageError.

    Args:
        run: The location of the run directory.
        report: Receives a warning for each damaged record.

    Returns:
        The paths in the run of the uploads that must not return.
    """
    history = _synchronise_records(connection, run, report)
    _remove_taken_down_videos(connection, history)
    _remove_taken_down_photos(connection, history)

    # A photo that was only replaced since the backup returns, so its file must leave the queue of removals.
    current_uploads = sa.select(enrolment_photos.c.uri)
    connection.execute(sa.delete(removals_table).where(removals_table.c.id.in_(current_uploads)))
    return set(connection.scalars(sa.select(removals_table.c.id).where(removals_table.c.in_run)))


def remove_restored_people(connection: sa.Connection, id_hashes: Collection[str]) -> None:
    """Remove the rows of the deleted people with these id hashes, except for those of their videos."""
    columns = [sa.select(column) for column in personal_data.REMOVED_COLUMNS]
    for identity_id in connection.scalars(sa.union(*columns)).all():
        if identity_id and id_hash(identity_id) in id_hashes:
            personal_data.remove_person(connection, identity_id)


def finish_after_restore(run: Run) -> None:
    """Carry out the run's pending deletions of people. The caller must hold its lease. Raises StorageError."""
    failures = Failures()
    for identity_id in deletions.pending(run):
        with failures.log_and_continue(), suppress(_links.LinkError):  # The restore has warned about the link.
            sweep.finish_as_driver(run.location, identity_id)
    failures.raise_first()


def _synchronise_records(connection: sa.Connection, run: str, report: Callable[[str], None]) -> _History:
    """Give the database and the run the take-downs and lifts that only the other has, and return all take-downs."""
    rows = [TakeDown(*row) for row in connection.execute(SELECT)]
    in_database = {take_down.uri(): take_down for take_down in rows}
    file_names = storage.list_relative(storage.join(run, taken_down.FOLDER))
    in_run = {f"{taken_down.FOLDER}/{name}" for name in file_names}

    def write(uri: str) -> None:
        with suppress(_links.LinkError):  # The endpoint brings the record to a linked run later.
            record.write(run, in_database[uri])

    # Copy from the database to the run, where a second file marks a take-down as lifted.
    missing_files = in_database.keys() - in_run
    missing_lifts = {
        uri for uri, take_down in in_database.items() if take_down.lifted and take_down.uri("lifted") not in in_run
    }
    in_parallel(write, missing_files | missing_lifts)

    # Copy from the run to the database.
    only_in_run = [uri for uri in in_run - in_database.keys() if uri.endswith(".json")]
    run_records = in_parallel(partial(_read_record, run, report), only_in_run)
    recovered = {take_down for take_down in run_records if take_down is not None}
    for take_down in recovered:
        connection.execute(sa.insert(take_downs).values(**asdict(take_down), in_run=True))
    all_take_downs = [*in_database.values(), *recovered]
    for take_down in all_take_downs:
        if take_down.uri("lifted") in in_run:
            connection.execute(update_row(take_down).values(lifted=True))

    oldest_first = sorted(all_take_downs, key=lambda take_down: take_down.at)
    return _History(
        latest={take_down.item: take_down for take_down in oldest_first},
        latest_cascades={take_down.item: take_down for take_down in oldest_first if take_down.cascade},
        recovered=recovered,
    )


def _remove_taken_down_videos(connection: sa.Connection, history: _History) -> None:
    """Delete the rows of the videos that were taken down, directly or by a cascade."""
    cascade_times = {key: take_down.at for key, take_down in history.latest_cascades.items()}
    video_ids = []
    for row in connection.execute(sa.select(jobs)).mappings():
        job = to_job(row)
        cascade_key = cascade.cause_of(connection, job, cascade_times)
        cause = history.latest.get(record.video_key(job.id))
        if cause is None and cascade_key:
            cause = history.latest_cascades[cascade_key]
        if cause:
            history.audit_if_recovered(
                connection, cause, "video.delete", job.id, model=job.target.model, status=job.status
            )
            video_ids.append(job.id)
    for video_id in video_ids:  # No file is queued, because the restore removes every clip that has no row.
        personal_data.remove_videos(connection, [video_id])


def _remove_taken_down_photos(connection: sa.Connection, history: _History) -> None:
    """Delete the rows of the photos that were uploaded before their latest take-down, and queue their files."""
    photos = enrolment_photos.c
    uploads = sa.select(photos.identity_id, photos.sha256, photos.created_at, enrolments.c.tenant).join(enrolments)
    for identity_id, sha256, created_at, owner in connection.execute(uploads).all():
        person_hash = taken_down.person_key(owner, identity_id)
        cause = history.latest.get(taken_down.photo_key(person_hash, sha256))
        if cause and created_at <= cause.at:
            history.audit_if_recovered(
                connection, cause, "photo.delete", identity_id, photo_sha256=sha256, cascade=cause.cascade
            )
            removals.discard_upload(connection, identity_id, sha256, cause.item)


def _read_record(run: str, report: Callable[[str], None], uri: str) -> TakeDown | None:
    """Read a take-down's file from the run. If it is damaged, report that and return None."""
    try:
        return _RECORD.validate_json(storage.read_bytes(storage.join(run, uri)))
    except ValidationError:
        report(
            f"warning the take-down record {uri} is damaged, so a deleted photo or video may return: "
            "repeat every DELETE of a photo or video since the backup"
        )
        return None
