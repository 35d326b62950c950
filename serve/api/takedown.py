"""Carries out the steps of `serve.deletion` during a DELETE, and responds to a storage failure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Annotated

from fastapi import Query
from fastapi.concurrency import run_in_threadpool

from magicid import storage_errors
from magicid.errors import StorageError
from magicid.runs.layout import ID_PATTERN
from serve.api.call import Call
from serve.api.errors import ApiError
from serve.deletion.media import Item, Outcome
from serve.deletion.removal import Failures
from serve.records.deletion.deferred_take_downs import Deferred
from serve.slow_work import Overloaded

Cascade = Annotated[
    bool,
    Query(description="Whether to also delete every video that contains it. This works even if it is already gone."),
]
REMOVAL_WAIT_S = 25.0  # A removal that would take longer is left to the dispatcher.
_RETRY_S = 2.0
_LONGEST_FOLDER_NAME = 255


@contextmanager
def deferring(call: Call, request: Deferred) -> Iterator[None]:
    """Store a request if the block cannot read the run to look up its item.

    Raises:
        ApiError: 503 if the request was stored.
    """
    try:
        yield
    except StorageError as error:
        if len(request.identity_id) > _LONGEST_FOLDER_NAME or not re.fullmatch(ID_PATTERN, request.identity_id):
            raise
        call.jobs.take_downs.deferred.add(request)
        message = "the storage is unavailable, but the request is stored, and applies if this key may delete the item"
        raise ApiError(503, "unavailable", f"{message}: repeat it for the result", retry_after_s=_RETRY_S) from error


async def take_down_video(call: Call, video_id: str, *, cascade: bool) -> Outcome:
    """Take down a video. Raises NotFound, or ApiError as `record_and_remove` does."""
    request = call.context.parts.deleter.media(call.sender, cascade=cascade)
    items = [await run_in_threadpool(request.find_video, video_id)]
    outcome = await run_in_threadpool(request.deny, items)
    await record_and_remove(call, items)
    return outcome


async def record_and_remove(call: Call, items: Sequence[Item]) -> None:
    """Write the records of denied items to the run, and remove their files. Overload only postpones the removal.

    Raises:
        ApiError: 503 if the storage failed. The items stay denied, and the dispatcher or a repeated request continues.
    """
    failures = Failures()
    for item in items:
        await run_in_threadpool(_record, call, item, failures)
    for item in items:
        remove = partial(call.context.parts.deleter.remove_files, failures, item.record.item)
        with suppress(Overloaded):
            await call.context.queues.removals.run(call.tenant.name, remove, REMOVAL_WAIT_S)
    if failures.first:
        message = "the item is no longer served, but the storage failed during its deletion: repeat the request"
        raise ApiError(503, "unavailable", message, retry_after_s=_RETRY_S)


def _record(call: Call, item: Item, failures: Failures) -> None:
    settings, attempt = call.context.settings, Failures()
    with attempt.logged():
        call.jobs.take_downs.copy_to_run(settings.adapters, item=item.record.item)
    # Without enrolment, the run may be read-only. Such an endpoint must still be able to delete its videos.
    if attempt.first and (settings.enrolment or item.record.holder or storage_errors.transient(attempt.first)):
        failures.first = attempt.first
