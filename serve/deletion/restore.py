"""Applies the recorded take-downs to a restored database and run, so that no deleted item returns."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import asdict
from functools import partial
from typing import Any

import sqlalchemy as sa
from pydantic import TypeAdapter, ValidationError

from magicid import storage
from magicid.operations.deletion import sweep
from magicid.people.privacy import taken_down
from magicid.people.privacy.blocks import id_hash
from magicid.runs import deletions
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


def reapply_after_restore(connection: sa.Connection, run: str, report: Callable[[str], None]) -> set[str]:
    """Remove the rows of the photos and videos that the run or the database records as taken down. Raises StorageError.

    Returns:
        The paths in the run of the uploads that must not return.
    """
    known = {each.uri(): each for each in (TakeDown(*row) for row in connection.execute(SELECT))}
    stored = {f"{taken_down.FOLDER}/{name}" for name in storage.list_relative(storage.join(run, taken_down.FOLDER))}
    unmarked = {uri for uri, each in known.items() if each.lifted and each.uri("lifted") not in stored}
    unknown = [uri for uri in stored - known.keys() if uri.endswith(".json")]
    in_parallel(lambda uri: record.write(run, known[uri]), (known.keys() - stored) | unmarked)
    lost = set(filter(None, in_parallel(partial(_read, run, report), unknown)))
    for take_down in lost:
        connection.execute(sa.insert(take_downs).values(**asdict(take_down), in_run=True))
    for take_down in (*known.values(), *lost):
        if take_down.uri("lifted") in stored:
            connection.execute(update_row(take_down).values(lifted=True))

    def audit_if_lost(take_down: TakeDown, action: str, subject: str, **detail: Any) -> None:
        if take_down in lost:
            request = {"at": take_down.at, "tenant": take_down.tenant, "request_id": take_down.request_id}
            connection.execute(sa.insert(audit).values(**request, action=action, subject=subject, detail=detail))

    oldest_first = sorted([*known.values(), *lost], key=lambda each: each.at)
    latest = {each.item: each for each in oldest_first}
    cascades = {each.item: each for each in oldest_first if each.cascade}
    cascade_times = {item: each.at for item, each in cascades.items()}
    videos = []
    for job in map(to_job, connection.execute(sa.select(jobs)).mappings()):
        contained = cascade.cause_of(connection, job, cascade_times)
        if cause := latest.get(record.video_key(job.id)) or (cascades[contained] if contained else None):
            audit_if_lost(cause, "video.delete", job.id, model=job.target.model, status=job.status)
            videos.append(job.id)
    for video_id in videos:  # The restore removes every clip that has no row.
        personal_data.remove_videos(connection, [video_id])

    photos = enrolment_photos.c
    uploads = sa.select(photos.identity_id, photos.sha256, photos.created_at, enrolments.c.tenant).join(enrolments)
    for identity_id, sha256, created_at, owner in connection.execute(uploads).all():
        cause = latest.get(taken_down.photo_key(taken_down.person_key(owner, identity_id), sha256))
        if cause and created_at <= cause.at:
            audit_if_lost(cause, "photo.delete", identity_id, photo_sha256=sha256, cascade=cause.cascade)
            removals.discard_upload(connection, identity_id, sha256, cause.item)
    # A photo that was only replaced since the backup returns, so its queued file has to stay.
    connection.execute(sa.delete(removals_table).where(removals_table.c.id.in_(sa.select(photos.uri))))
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
        with failures.logged():
            sweep.finish_as_driver(run.location, identity_id)
    failures.raise_first()


def _read(run: str, report: Callable[[str], None], uri: str) -> TakeDown | None:
    try:
        return _RECORD.validate_json(storage.read_bytes(storage.join(run, uri)))
    except ValidationError:
        report(
            f"warning the take-down record {uri} is damaged, so a deleted photo or video may return: "
            "repeat every DELETE of a photo or video since the backup"
        )
        return None
