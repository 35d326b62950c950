"""Applies the take-downs of photos and videos to a restored database, before any of their files could return."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import asdict
from typing import Any

import sqlalchemy as sa
from pydantic import TypeAdapter, ValidationError

from magicid import storage
from magicid.people import taken_down
from serve.backup import files
from serve.records import lineages
from serve.records.deletion import personal_data, record, removals
from serve.records.deletion.record import TakeDown
from serve.records.deletion.take_downs import SELECT
from serve.records.job_rows import to_job
from serve.schema import FAILED
from serve.tables import audit, enrolment_photos, enrolments, jobs, take_downs
from serve.tables import removals as removals_table

_RECORD = TypeAdapter(TakeDown)


def apply(connection: sa.Connection, run: str, report: Callable[[str], None]) -> set[str]:
    """Remove the rows of everything that the run or the database records as taken down. Raises StorageError.

    Returns:
        The paths in the run of the uploads that must not return.
    """
    known = {each.uri(): each for each in (TakeDown(*row) for row in connection.execute(SELECT))}
    stored = {f"{taken_down.FOLDER}/{name}" for name in storage.list_relative(storage.join(run, taken_down.FOLDER))}
    unmarked = {uri for uri, each in known.items() if each.lifted and each.uri("lifted") not in stored}
    files.for_each(lambda uri: record.write(run, known[uri]), (known.keys() - stored) | unmarked)
    lost = _read(run, [uri for uri in stored - known.keys() if uri.endswith(".json")], report)
    for take_down in lost:
        connection.execute(sa.insert(take_downs).values(**asdict(take_down), in_run=True))
    mark_lifted(connection, (each for each in (*known.values(), *lost) if each.uri("lifted") in stored))

    def audit_if_lost(take_down: TakeDown, action: str, subject: str, **detail: Any) -> None:
        if take_down in lost:
            request = {"at": take_down.at, "tenant": take_down.tenant, "request_id": take_down.request_id}
            connection.execute(sa.insert(audit).values(**request, action=action, subject=subject, detail=detail))

    oldest_first = sorted([*known.values(), *lost], key=lambda each: each.at)
    latest = {each.item: each for each in oldest_first}
    cascades = {each.item: each for each in oldest_first if each.cascade}
    videos = []
    for job in map(to_job, connection.execute(sa.select(jobs)).mappings()):
        parts = [] if job.status == FAILED else record.contained_keys(job, lineages.of(connection, job))
        reaching = (cascades[key] for key in parts if key in cascades and job.created_at <= cascades[key].at)
        if cause := latest.get(record.video_key(job.id)) or next(reaching, None):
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


def mark_lifted(connection: sa.Connection, lifted: Iterable[TakeDown]) -> None:
    """Mark the restored rows of these take-downs as lifted."""
    for each in lifted:
        this = sa.update(take_downs).filter_by(item=each.item, request_id=each.request_id)
        connection.execute(this.values(lifted=True))


def _read(run: str, uris: Iterable[str], report: Callable[[str], None]) -> set[TakeDown]:
    def read(uri: str) -> TakeDown | None:
        try:
            return _RECORD.validate_json(storage.read_bytes(storage.join(run, uri)))
        except ValidationError:
            report(
                f"warning the take-down record {uri} is damaged, so a deleted photo or video may return: "
                "repeat every DELETE of a photo or video since the backup"
            )
            return None

    return set(filter(None, files.for_each(read, uris)))
