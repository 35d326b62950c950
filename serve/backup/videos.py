"""Makes the videos of a restored database agree with the stored clips."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

import sqlalchemy as sa

from magicid import storage
from serve.backup import files, folders
from serve.backup.folders import Backup
from serve.records.audit import AuditEntry
from serve.records.deletion import personal_data
from serve.schema import COMPLETED
from serve.tables import jobs

_VIDEO_ID = re.compile(r"video_[0-9a-f]+(?=-\d+\.)")  # `serve.clips.clip_uri` puts it into the name of each file.


def restore(
    connection: sa.Connection,
    backup: Backup,
    location: str,
    log: Iterable[AuditEntry],
    is_deleted: Callable[[str], bool],
    report: Callable[[str], None],
) -> list[str]:
    """Put the clips of the restored videos back, except for deleted videos and those of deleted people.

    The rows of these videos are removed, and so are those of finished videos whose clip is lost.

    Args:
        report: Receives a warning with the number of lost clips.

    Returns:
        The clips and preview images in `location` that belong to no finished video. A deletion might never find them,
        so the caller must remove them.

    Raises:
        StorageError: A clip cannot be read or written.
    """
    deleted = {entry.subject for entry in log if entry.action == "video.delete"}
    people = [identity for identity, _ in personal_data.VIDEO_PEOPLE]
    videos = connection.execute(sa.select(jobs.c.id, jobs.c.status, jobs.c.video_uri, *people)).all()
    kept = {row.id for row in videos if row.id not in deleted and not any(map(is_deleted, filter(None, row[3:])))}
    finished = {row.id for row in videos if row.id in kept and row.status == COMPLETED}
    wanted = [name for name in backup.files_in(folders.CLIPS) if not _is_unused(name, finished)]
    files.put_back(backup, folders.CLIPS, wanted, location)
    stored = set(storage.list_relative(location))
    lost = {row.id for row in videos if row.id in finished and row.video_uri not in stored}
    if lost:
        report(f"warning finished videos that are removed because their clip is lost: {len(lost)}")
    for row in videos:
        if row.id not in kept or row.id in lost:
            personal_data.remove_videos(connection, [row.id])
    finished -= lost
    return [storage.join(location, name) for name in sorted(stored) if _is_unused(name, finished)]


def _is_unused(name: str, finished_ids: set[str]) -> bool:
    found = _VIDEO_ID.search(name)
    return found is not None and found[0] not in finished_ids
