"""Takes down a photo or a video by the rule of `serve.take_downs`, and names or deletes the videos that contain it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated

import sqlalchemy as sa
from fastapi import Query
from fastapi.concurrency import run_in_threadpool

from magicid import storage_errors
from serve.api.call import Call
from serve.api.errors import ApiError
from serve.records import lineages, removals
from serve.records.jobs import NotFound
from serve.removal import Failures
from serve.schema import Job
from serve.slow_work import Overloaded
from serve.take_downs.record import TakeDown, video_key

Cascade = Annotated[
    bool,
    Query(description="Whether to also delete every video that contains it. This works even if it is already gone."),
]
REMOVAL_WAIT_S = 25.0  # A removal that would take longer is left to the dispatcher.
_RETRY_S = 2.0


@dataclass(frozen=True)
class Item:
    """A photo or a video that a request takes down.

    Attributes:
        identity_id, part: See `lineages.videos_showing`.
        reaches: Returns whether the request has authority over a video that contains the item.
        discard: Deletes the item's own row and writes the audit entry, in the take-down's transaction.
    """

    record: TakeDown
    identity_id: str | None
    part: str
    reaches: Callable[[Job], bool]
    discard: Callable[[sa.Connection], None]


@dataclass
class Outcome:
    """The ids of the remaining and the deleted videos that the key may see, and the number of the others."""

    shown_in: list[str] = field(default_factory=list)
    deleted_videos: list[str] = field(default_factory=list)
    unlisted_videos: int = 0


async def take_down(call: Call, items: Sequence[Item]) -> Outcome:
    """Deny and record the items, and then remove their files. Overload only postpones the removal.

    Raises:
        ApiError: 503 if the storage failed. The items stay denied, and the dispatcher or a repeated request continues.
    """
    outcome, failures = Outcome(), Failures()
    for item in items:
        await run_in_threadpool(_deny, call, item, outcome)
        await run_in_threadpool(_record, call, item, failures)
    for item in items:
        remove = partial(call.context.parts.deleter.remove_files, failures, item.record.item)
        with suppress(Overloaded):
            await call.context.queues.removals.run(call.tenant.name, remove, REMOVAL_WAIT_S)
    if failures.first:
        message = "the item is no longer served, but the storage failed during its deletion: repeat the request"
        raise ApiError(503, "unavailable", message, retry_after_s=_RETRY_S)
    return outcome


def find_video(call: Call, video_id: str, *, cascade: bool) -> Item:
    """Return a video that the caller may take down. Raises NotFound."""
    record = TakeDown(video_key(video_id), call.request_id, call.tenant.name, cascade)

    def reaches(job: Job) -> bool:
        return call.scope in (None, job.tenant)

    try:
        job = call.jobs.get(video_id, call.scope)
    except NotFound:
        audit = partial(call.audit_log, "video.take_down", video_id, cascade=cascade)
        item = Item(record, call.jobs.lineages.identity_of(video_id), video_id, reaches, audit)
        if has_more_to_delete(call, item):
            return item
        raise
    return Item(record, job.target.identity_id, job.id, reaches, partial(_discard_videos, call, record, [job]))


def has_more_to_delete(call: Call, item: Item) -> bool:
    """Return whether an item that is gone leaves the caller an unfinished take-down, or videos for a cascade."""
    key, store = item.record.item, call.jobs.take_downs
    is_repeated = any(call.scope in (None, earlier.tenant) for earlier in store.find(item=key))
    if is_repeated and (call.jobs.removals.has(key) or store.find(item=key, in_run=False)):
        return True
    if not (item.record.cascade and item.identity_id):
        return False
    return any(map(item.reaches, call.jobs.lineages.videos_showing(item.identity_id, item.part)))


def _deny(call: Call, item: Item, outcome: Outcome) -> None:
    with call.jobs.take_downs.adding(item.record) as connection:
        item.discard(connection)
        if item.record.cascade:
            showing = list(filter(item.reaches, lineages.videos_showing(connection, item.identity_id, item.part)))
            _discard_videos(call, item.record, showing, connection)
    if not item.record.cascade:  # This search need not hold up the creation of videos.
        showing = list(filter(item.reaches, call.jobs.lineages.videos_showing(item.identity_id, item.part)))
    listed = [job.id for job in showing if call.scope in (None, job.tenant)]
    (outcome.deleted_videos if item.record.cascade else outcome.shown_in).extend(listed)
    outcome.unlisted_videos += len(showing) - len(listed)


def _record(call: Call, item: Item, failures: Failures) -> None:
    settings, attempt = call.context.settings, Failures()
    with attempt.logged():
        call.jobs.take_downs.copy_to_run(settings.adapters, item=item.record.item)
    # Without enrolment, the run may be read-only. Such an endpoint must still be able to delete its videos.
    if attempt.first and (settings.enrolment or item.record.holder or storage_errors.transient(attempt.first)):
        failures.first = attempt.first


def _discard_videos(call: Call, record: TakeDown, videos: Sequence[Job], connection: sa.Connection) -> None:
    removals.discard_videos(connection, [job.id for job in videos], record.item)
    for job in videos:
        call.audit_log("video.delete", job.id, connection, model=job.target.model, status=job.status)
