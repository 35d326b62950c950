"""Routes that create, continue, list, retrieve, cancel and delete videos.

Database and storage calls run in threads, so they never block the event loop.
"""

from __future__ import annotations

import hashlib
import logging
import math
from functools import partial
from typing import Annotated, Literal

import sqlalchemy as sa
from fastapi import APIRouter, Depends, Query, Request, Response
from fastapi.concurrency import run_in_threadpool

from magicid.utils._strangers import STRANGER
from serve.api.call import Authorized, Bearer, Call, VideoId, enforce_rate_limit, identify
from serve.api.deletion import Cascade, deleting
from serve.api.errors import ApiError
from serve.api.moderation import check_field
from serve.api.people import own_ids
from serve.api.request_warnings import warn
from serve.api.schemas.limits import Prompt, PromptLength, VideoLimits
from serve.api.schemas.texts import Name
from serve.api.schemas.video_request import CreateVideo
from serve.api.schemas.videos import CancelVideos, Video, VideoDeleted, VideoList, VideosCancelled
from serve.api.videos import sources
from serve.api.videos.filters import Filters
from serve.api.videos.idempotency import check_same_request
from serve.api.videos.prompt_tags import without_tags
from serve.api.videos.request_body import EXTENSIONS, read_body
from serve.api.videos.retries import AuthorizedAttempt, IdempotencyKey, RetryCount, track_attempt
from serve.api.videos.validation import validate
from serve.catalog import UnknownModel
from serve.records.free_polls import SHORTEST_PAUSE_MS
from serve.records.job_limits import CapacityError
from serve.records.job_lookup import NotFound
from serve.schema import FAILED, OPEN, Job, ScaledTarget, VideoRequest

_log = logging.getLogger("magicid.serve")
# clients far back in the queue should poll less often
_POLL_MS_PER_POSITION = 100
_MAX_POLL_MS = 10_000
_PRIORITIES = {"low": -1, "normal": 0, "high": 1}
_UNLESS_FAILED_S = 1e10  # This `dedupe_s` covers every stored video. Unlike infinity, it skips the failed ones.
_MISSPELT_STRANGERS = {"null", "none", "stranger"}  # These are valid ids, so they cannot stand for a stranger.

router = APIRouter(tags=["videos"])
Body = Annotated[CreateVideo, Depends(read_body)]


@router.post("/v1/videos", response_model=Video)
async def create_video(
    request: Request,
    call: AuthorizedAttempt,
    body: Body,
    idempotency_key: IdempotencyKey = None,
    retry_count: RetryCount = None,
) -> Response:
    """Queue a video for generation. If `n` is above 1, either all `n` videos are queued or the request is rejected.

    The response is sent once the videos are stored in the database. It describes the first video, and `other_takes`
    lists the ids of the others. Poll each video until its status is `completed` or `failed`.
    """
    async with track_attempt(
        call.context, call.tenant.name, body, None if idempotency_key else retry_count
    ) as is_retry:
        if idempotency_key:
            dedupe_key = f"key:{hashlib.sha256(idempotency_key.encode()).hexdigest()}"
            dedupe_s = _UNLESS_FAILED_S if body.retry_failed else math.inf
        else:
            dedupe_key = f"body:{body.sha256()}"
            dedupe_s = call.context.settings.dedupe_s if is_retry else 0
        job = await _find_or_create(call, body, dedupe_key, dedupe_s)
        if idempotency_key:
            await run_in_threadpool(check_same_request, call, body, job)
            if job.status == FAILED and not body.retry_failed:
                warn(request, "this Idempotency-Key belongs to a failed video: send retry_failed or a new key")
    return _video_response(await run_in_threadpool(call.video, job))


@router.post(EXTENSIONS, response_model=Video)
async def extend_video(
    request: Request,
    call: AuthorizedAttempt,
    body: Body,
    idempotency_key: IdempotencyKey = None,
    retry_count: RetryCount = None,
) -> Response:
    """Queue a new video that consists of a verified video and a clip that starts from its last frame.

    The model must have `can_extend`. Only the new clip is rated and charged. Poll the result like any other video.
    """
    return await create_video(request, call, body, idempotency_key, retry_count)


async def _find_or_create(call: Call, body: CreateVideo, dedupe_key: str, dedupe_s: float) -> Job:
    """Return the video of the request that this one repeats, or else check the request and queue its videos."""
    tenant = call.tenant
    find_repeated = partial(call.jobs.duplicate, tenant.name, dedupe_key, dedupe_s)
    if dedupe_s and (job := await run_in_threadpool(find_repeated)):
        return job
    try:
        chosen, takes = await run_in_threadpool(validate, call, body)
    except UnknownModel as error:
        if _MISSPELT_STRANGERS.isdisjoint(map(str.lower, body.named_people)):
            raise
        raise UnknownModel(error.problem, f'for a stranger, write "{STRANGER}" in people') from None
    if call.context.parts.moderation:  # A request that a limit rejects must cost no classification.
        try:
            await run_in_threadpool(
                call.jobs.check_limits, tenant.name, takes, tenant.max_open, tenant.gpu_seconds_per_month
            )
        except CapacityError:
            if job := await run_in_threadpool(find_repeated):  # The first attempt has just taken the last place.
                return job
            raise
        await check_field(call, "prompt", takes[0].prompt, chosen[0].target.identity_id or call.context.base, body.user)
    return await run_in_threadpool(_queue, call, body, chosen, takes, dedupe_key, dedupe_s)


def _queue(
    call: Call,
    body: CreateVideo,
    chosen: list[ScaledTarget],
    takes: list[VideoRequest],
    dedupe_key: str,
    dedupe_s: float,
) -> Job:
    """Store the videos of a valid request, unless another attempt has done so in the meantime."""

    def check_and_audit(connection: sa.Connection, job: Job) -> None:
        sources.check_still_available(connection, job)
        _audit_creation(call, connection, job)

    if call.context.parts.moderation:  # A person may have been taken down during the wait.
        call.context.check_permission(adapter.target for adapter in chosen)
    settings = call.context.settings
    job, created = call.jobs.create(
        call.tenant.name,
        chosen[0].target,
        takes[0],
        request_id=call.request_id,
        dedupe_key=dedupe_key,
        dedupe_s=dedupe_s,
        body_sha256=body.sha256(),
        others=takes[1:],
        further=chosen[1:],
        webhook_url=body.webhook_url,
        end_user=body.user,
        client_metadata=body.metadata,
        needs_safeguards=bool(settings.moderation) or settings.visible_label,
        needs_lasting_marks=settings.watermark or bool(settings.timestamp_url),
        priority=_PRIORITIES[body.priority or "normal"],
        limit=call.tenant.max_open,
        gpu_seconds_per_month=call.tenant.gpu_seconds_per_month,
        note=check_and_audit,
    )
    if created:
        _log_prompt(call, job)
    return job


@router.get("/v1/videos")
def list_videos(
    call: Authorized,
    filters: Filters,
    limit: Annotated[int, Query(ge=1, le=100, description="The maximum number of videos to return.")] = 20,
    after: Annotated[str | None, Query(description="The `last_id` of the previous page.")] = None,
    order: Annotated[Literal["asc", "desc"], Query(description="The sort order by creation time.")] = "desc",
    tenant: Annotated[
        Name | None, Query(description="List only this tenant's videos. Naming another tenant requires an admin key.")
    ] = None,
) -> VideoList:
    """List your tenant's videos that match all given filters. An admin key lists the videos of all tenants."""
    scope = call.scope if tenant is None else call.authorize_tenant(tenant)
    jobs, has_more = call.jobs.list(scope, limit=limit, after=after, order=order, matching=filters)
    videos = [call.video(job) for job in jobs]
    ends = (videos[0].id, videos[-1].id) if videos else (None, None)
    return VideoList(data=videos, first_id=ends[0], last_id=ends[1], has_more=has_more)


@router.get("/v1/limits")
def read_limits(call: Authorized) -> VideoLimits:
    """Return the limits and default values of POST /v1/videos on this endpoint."""
    return call.context.limits.describe()


@router.post("/v1/prompts/length")
def measure_prompt(call: Authorized, body: Prompt) -> PromptLength:
    """Count a prompt's tokens, and list its words that the video model does not know. The prompt is not stored."""
    return call.context.limits.count_tokens(without_tags(body.prompt))


@router.get("/v1/videos/{video_id}", response_model=Video)
def retrieve_video(request: Request, bearer: Bearer, video_id: VideoId) -> Response:
    """Return a video's status and details. Until it finishes, the `openai-poll-after-ms` header says when to poll.

    Polling each video at most once a second until it finishes does not count against the rate limit.
    """
    call = identify(request, bearer)
    try:
        call.reject_verifier()
        job, position = call.jobs.get_with_position(video_id, call.scope)
    except ApiError, NotFound:
        enforce_rate_limit(request, call.tenant)
        raise
    enforce_rate_limit(request, call.tenant, is_free=call.context.parts.tenants.free_polls.take(call.tenant.name, job))
    return _video_response(call.video(job, position))


@router.post("/v1/videos/{video_id}/cancel", response_model=Video)
def cancel_video(call: Authorized, video_id: VideoId) -> Response:
    """Cancel a video, which then fails with the code `cancelled`. A finished video is left unchanged."""
    job = call.jobs.cancel(video_id, call.scope)
    call.audit_log("video.cancel", job.id, status=job.status)
    return _video_response(call.video(job))


@router.post("/v1/videos/cancel")
def cancel_videos(call: Authorized, body: CancelVideos) -> VideosCancelled:
    """Cancel the unfinished videos that match the given filters.

    If the body is `{}`, all of your tenant's unfinished videos are cancelled.
    """
    tenant = call.scope if body.ids is not None and body.tenant is None else body.tenant or call.tenant.name
    cancelled = call.jobs.cancel_open(
        tenant if tenant is None else call.authorize_tenant(tenant),
        ids=body.ids,
        status=body.status,
        identity_id=body.identity and own_ids.identity_id(call, body.identity),
        note=lambda connection, job: call.audit_log("video.cancel", job.id, connection, status=job.status),
    )
    return VideosCancelled(cancelled=cancelled)


@router.delete("/v1/videos/{video_id}")
async def delete_video(call: Authorized, video_id: VideoId, cascade: Cascade = False) -> VideoDeleted:
    """Delete a video and its files. An unfinished video is stopped.

    Its continuations hold copies of its frames, and the response names them.
    """
    with deleting(call) as deleter:
        result = await deleter.delete_video(call.sender, video_id, call.context.queues.removals, cascade=cascade)
    return VideoDeleted(id=video_id, shown_in=result.shown_in, deleted_videos=result.deleted_videos)


@router.post("/v1/videos/edits", include_in_schema=False)
@router.post("/v1/videos/characters", include_in_schema=False)
@router.get("/v1/videos/characters/{character_id}", include_in_schema=False)
@router.post("/v1/videos/{video_id}/remix", include_in_schema=False)
def reject_unsupported(call: Authorized) -> None:
    """Return a helpful 404 for the `openai` client's video methods that this API does not implement."""
    message = (
        "edit, remix and characters are not offered: use POST /v1/videos to generate a new video of a person "
        "from GET /v1/models"
    )
    raise ApiError(404, "not_offered", message)


def _audit_creation(call: Call, connection: sa.Connection, job: Job) -> None:
    first, *further = [
        {"model": target.model, "owner": target.owner, "consent": target.consent}
        for target in (job.target, *(adapter.target for adapter in job.further))
    ]
    optional: dict[str, object] = {key: value for key, value in (("further", further), ("user", job.end_user)) if value}
    if source := job.request.source:  # A photo's name may be personal, and the log is permanent.
        optional |= {"photo_sha256": source.sha256} if source.kind == "photo" else {"extended_from": source.id}
    call.audit_log("video.create", job.id, connection, **first, **optional)


def _log_prompt(call: Call, job: Job) -> None:
    if call.context.settings.log_prompts:
        log_fields = {"request_id": call.request_id, "job": job.id, "prompt": job.request.prompt}
        _log.info("%s %s prompt: %r", *log_fields.values(), extra=log_fields)


def _video_response(video: Video) -> Response:
    """Serialize a video with its polling header. Returning a `Response` skips FastAPI's redundant validation."""
    headers = {}
    if video.status in OPEN:
        wait_ms = min(SHORTEST_PAUSE_MS + _POLL_MS_PER_POSITION * (video.queue_position or 0), _MAX_POLL_MS)
        headers["openai-poll-after-ms"] = str(wait_ms)
    return Response(video.model_dump_json(), headers=headers, media_type="application/json")
