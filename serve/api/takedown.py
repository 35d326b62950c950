"""Deletes a photo or a video, and names or deletes the videos that contain it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

from fastapi import Query

from serve.api.call import Call
from serve.clips import remove_all
from serve.records.jobs import NotFound
from serve.schema import OPEN, Job

Cascade = Annotated[bool, Query(description="Whether to also delete every video that contains it.")]


@dataclass(frozen=True)
class Takedown:
    """The ids of the remaining and the deleted videos that the key may see, and the number of the others."""

    shown_in: list[str]
    deleted_videos: list[str]
    unlisted_videos: int


def take_down(call: Call, identity_id: str | None, part: str, remove: Callable[[], None], *, cascade: bool) -> Takedown:
    """Delete a photo or a video by calling `remove`, and with `cascade` the videos that contain it.

    Args:
        identity_id, part: See `Lineages.videos_showing`.

    Raises:
        StorageError: A file cannot be removed. The part itself goes last, so that the request can be repeated.
    """
    deleted = _remove_videos_showing(call, identity_id, part) if cascade else []
    remove()
    if cascade:  # The part could be continued until now.
        deleted += _remove_videos_showing(call, identity_id, part)
    remaining = call.jobs.lineages.videos_showing(identity_id, part)
    shown_in, deleted_ids = (
        [job.id for job in jobs if call.scope in (None, job.tenant)] for jobs in (remaining, deleted)
    )
    return Takedown(shown_in, deleted_ids, len(remaining + deleted) - len(shown_in + deleted_ids))


def remove_video(call: Call, job: Job) -> None:
    """Delete any tenant's video and its files, and write the audit entry. Raises NotFound or StorageError."""
    location = call.context.settings.clips_location
    # Delete the file first. If the row were deleted and the file remained, the client could not retry the deletion.
    remove_all(location, job)
    last = call.jobs.delete(job.id, None)
    if last != job or last.status in OPEN:  # a clip may have been stored in between
        remove_all(location, last)
    call.audit_log("video.delete", job.id, model=job.target.model, status=last.status)


def _remove_videos_showing(call: Call, identity_id: str | None, part: str) -> list[Job]:
    deleted: list[Job] = []
    while jobs := call.jobs.lineages.videos_showing(identity_id, part):  # Each can be continued until it is gone.
        for job in jobs:
            with suppress(NotFound):  # It has just expired, or another request has deleted it.
                remove_video(call, job)
        deleted += jobs
    return deleted
