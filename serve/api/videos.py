"""Routes that create, continue, list, retrieve, cancel and delete videos.

Database and storage calls run in threads, so they never block the event loop.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Literal

import sqlalchemy as sa
from fastapi import APIRouter, Depends, Query, Response
from fastapi.concurrency import run_in_threadpool

from magicid.clips.prompts import TOKEN, for_people
from magicid.errors import BackboneError
from magicid.models import locations
from magicid.runs.directory import Run, identity_uri
from serve.api import own_ids, sources
from serve.api.adapters import class_word, class_words_of_people
from serve.api.body import EXTENSIONS, read_body
from serve.api.call import Authorized, Call, VideoId
from serve.api.errors import ApiError
from serve.api.models import (
    CancelVideos,
    CreateVideo,
    Prompt,
    PromptLength,
    Video,
    VideoDeleted,
    VideoLimits,
    VideoList,
    VideosCancelled,
)
from serve.api.moderation import check_field
from serve.api.prompt_tags import without_tags
from serve.api.retries import AuthorizedAttempt, IdempotencyKey, RetryCount, track_attempt
from serve.api.texts import Name
from serve.clips import remove_all
from serve.schema import OPEN, Job, ScaledTarget, VideoRequest

_log = logging.getLogger("magicid.serve")
# clients far back in the queue should poll less often
_POLL_MS, _POLL_MS_PER_POSITION, _MAX_POLL_MS = 1000, 100, 10_000

# The body fields that determine each parameter of a `VideoRequest`. If they are omitted, the parameter comes from the
# recipe, which may change between a request and its retry.
_BODY_FIELDS_BY_PARAMETER = {
    "frames": ("num_frames", "seconds"),
    "height": ("size",),
    "width": ("size",),
    "fps": ("fps",),
    "quality": ("quality",),
    "steps": ("num_inference_steps",),
    "guidance_scale": ("guidance_scale",),
    "steering": ("steering",),
}

router = APIRouter(tags=["videos"])
Body = Annotated[CreateVideo, Depends(read_body)]


@router.post("/v1/videos", response_model=Video)
async def create_video(
    call: AuthorizedAttempt, body: Body, idempotency_key: IdempotencyKey = None, retry_count: RetryCount = None
) -> Response:
    """Queue a video for generation. If `n` is above 1, either all `n` videos are queued or the request is rejected.

    The response is sent once the videos are stored in the database. It describes the first video, and `other_takes`
    lists the ids of the others. Poll each video until its status is `completed` or `failed`.
    """
    async with track_attempt(
        call.context, call.tenant.name, body, None if idempotency_key else retry_count
    ) as is_retry:
        body, chosen, takes = await run_in_threadpool(_validate, call, body)
        await check_field(call, "prompt", takes[0].prompt, chosen[0].target.identity_id or call.context.base, body.user)
        job = await run_in_threadpool(_queue, call, body, chosen, takes, idempotency_key, is_retry)
    return _video_response(await run_in_threadpool(call.video, job))


@router.post(EXTENSIONS, response_model=Video)
async def extend_video(
    call: AuthorizedAttempt, body: Body, idempotency_key: IdempotencyKey = None, retry_count: RetryCount = None
) -> Response:
    """Queue a new video that consists of a verified video and a clip that starts from its last frame.

    The model must have `can_extend`. Only the new clip is rated and charged. Poll the result like any other video.
    """
    return await create_video(call, body, idempotency_key, retry_count)


def _validate(call: Call, body: CreateVideo) -> tuple[CreateVideo, list[ScaledTarget], list[VideoRequest]]:
    """Check a request, and return its body without `<lora:...>` tags, its adapters and its `n` complete videos."""
    body, chosen, source = sources.resolve(call, body)
    takes = call.context.limits.requests(_fill_class_words(call, body, chosen), chosen[0].scale, source)
    _check_takes(call, body.n)
    if body.people:
        _check_detector(call)
    if body.require_verified:
        _check_verifiable(call, chosen, len(body.people or ()))
    call.check_webhook(body.webhook_url)
    return body, chosen, takes


def _queue(
    call: Call,
    body: CreateVideo,
    chosen: list[ScaledTarget],
    takes: list[VideoRequest],
    idempotency_key: str | None,
    is_retry: bool,
) -> Job:
    """Store the videos of a valid request, or find the video of the request that it repeats."""
    key = hashlib.sha256(idempotency_key.encode()).hexdigest() if idempotency_key else None
    job, created = call.jobs.create(
        call.tenant.name,
        chosen[0].target,
        takes[0],
        request_id=call.request_id,
        dedupe_key=f"key:{key}" if key else f"body:{body.sha256()}",
        dedupe_s=math.inf if key else call.context.settings.dedupe_s if is_retry else 0,
        others=takes[1:],
        further=chosen[1:],
        webhook_url=body.webhook_url,
        end_user=body.user,
        client_metadata=body.metadata,
        needs_safeguards=bool(call.context.settings.moderation) or call.context.settings.visible_label,
        limit=call.tenant.max_open,
        gpu_seconds_per_month=call.tenant.gpu_seconds_per_month,
        note=lambda connection, job: _audit_creation(call, connection, job),
    )
    if created:
        _log_prompt(call, job)
    elif key and not _is_same_request(job, chosen, takes, body):
        message = "this Idempotency-Key was used for another video: use a new key"
        raise ApiError(422, "idempotency_key_reused", message, param="idempotency-key")
    return job


@router.get("/v1/videos")
def list_videos(
    call: Authorized,
    limit: Annotated[int, Query(ge=1, le=100, description="The maximum number of videos to return.")] = 20,
    after: Annotated[str | None, Query(description="The `last_id` of the previous page.")] = None,
    order: Annotated[Literal["asc", "desc"], Query(description="The sort order by creation time.")] = "desc",
    tenant: Annotated[
        Name | None, Query(description="List only this tenant's videos. Naming another tenant requires an admin key.")
    ] = None,
) -> VideoList:
    """List your tenant's videos. An admin key lists the videos of all tenants."""
    scope = call.scope if tenant is None else call.authorize_tenant(tenant)
    jobs, has_more = call.jobs.list(scope, limit=limit, after=after, order=order)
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
def retrieve_video(call: Authorized, video_id: VideoId) -> Response:
    """Return a video's status and details. Until it finishes, the `openai-poll-after-ms` header says when to poll."""
    return _video_response(call.video(*call.jobs.get_with_position(video_id, call.scope)))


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
def delete_video(call: Authorized, video_id: VideoId) -> VideoDeleted:
    """Delete a video and its files. An unfinished video is stopped."""
    job, location = call.jobs.get(video_id, call.scope), call.context.settings.clips_location
    # Delete the file first. If the row were deleted and the file remained, the client could not retry the deletion.
    remove_all(location, job)
    last = call.jobs.delete(job.id, call.scope)
    if last != job or last.status in OPEN:  # a clip may have been stored in between
        remove_all(location, last)
    call.audit_log("video.delete", job.id, model=job.target.model, status=last.status)
    return VideoDeleted(id=job.id)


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


def _fill_class_words(call: Call, body: CreateVideo, chosen: list[ScaledTarget]) -> CreateVideo:
    """Return a copy of the body in which `{class_word}` in the prompts is replaced by the person's noun, such as "man".

    Training prompts are filled in the same way. With several people, the first placeholder gets the first person's
    noun, the second placeholder gets the second person's noun, and so on.
    """
    texts = {"prompt": body.prompt, "negative_prompt": body.negative_prompt}
    templates = {field: text for field, text in texts.items() if text and TOKEN in text}
    if not templates:
        return body
    words = class_words_of_people(call, chosen[: len(body.people)]) if body.people else [class_word(call, chosen)]
    together = not call.context.parts.recipe.backbone.person_width
    return body.model_copy(
        update={field: for_people(text, words, together=together) for field, text in templates.items()}
    )


def _check_takes(call: Call, count: int) -> None:
    """Reject a request for more videos (`n`) than the queue limits could ever allow.

    The status is 400 instead of 429, because a retry cannot succeed.
    """
    limit = min(call.tenant.max_open, call.context.settings.max_queued)
    if count > limit:
        message = f"n exceeds the limit of {limit} videos that this key may have queued or running: request fewer"
        raise ApiError(400, "invalid_value", message, param="n")


def _check_detector(call: Call) -> None:
    """Reject a request that uses `people` if the face detector is not installed. The detector locates each person."""
    folder = call.context.parts.recipe.rewards.identity
    try:
        if not locations.is_remote(folder):  # replicas download remote models themselves
            locations.resolve(folder)
    except BackboneError:
        message = (
            "`people` is unavailable on this server because the face detector is missing: ask the operator to run "
            "`magicid models fetch`"
        )
        raise ApiError(400, "invalid_value", message, param="people") from None


def _check_verifiable(call: Call, chosen: Sequence[ScaledTarget], people: int) -> None:
    """Reject a request with `require_verified` if its faces cannot be verified, before any GPU time is spent."""
    if call.context.parts.recipe.evaluation.same_person is None:
        message = "is unavailable on this server: the operator must set the threshold evaluation.verified"
        raise ApiError(400, "invalid_value", f"require_verified {message}", param="require_verified")
    run, names = Run(call.context.settings.adapters), [adapter.target.identity_id for adapter in chosen]
    have_photos = [bool(name and run.has(identity_uri(name))) for name in (names[:people] or names)]
    if not people and sum(have_photos) > 1:
        message = "cannot verify a blend of several people: name one person, or use the people field"
        raise ApiError(400, "invalid_value", f"require_verified {message}", param="require_verified")
    if not (all if people else any)(have_photos):
        message = "works only for people who were trained here, because it compares the clip with their photos"
        raise ApiError(400, "invalid_value", f"require_verified {message}", param="require_verified")


def _is_same_request(
    job: Job, chosen: Sequence[ScaledTarget], takes: Sequence[VideoRequest], body: CreateVideo
) -> bool:
    """Return whether a request that reuses an idempotency key asks for the same video as the existing `job`.

    The request still matches if, in the meantime, an alias was moved to another adapter version, the recipe's defaults
    changed, or some of the first request's `n` videos were deleted.
    """
    defaulted = [
        parameter
        for parameter, fields in _BODY_FIELDS_BY_PARAMETER.items()
        if all(getattr(body, field) is None for field in fields)
    ]
    requested = replace(
        takes[0], seed=job.request.seed, **{parameter: getattr(job.request, parameter) for parameter in defaulted}
    )
    seed_matches = body.seed is None or job.request.seed in {take.seed for take in takes}
    stored_adapters, requested_adapters = (
        [(adapter.target.identity_id, adapter.scale) for adapter in adapters] for adapters in (job.further, chosen[1:])
    )
    labels_match = job.end_user == body.user and job.client_metadata == (body.metadata or None)
    stored = (job.target.identity_id, stored_adapters, job.request, job.takes)
    return (
        seed_matches
        and labels_match
        and stored == (chosen[0].target.identity_id, requested_adapters, requested, body.n)
    )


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
        wait_ms = min(_POLL_MS + _POLL_MS_PER_POSITION * (video.queue_position or 0), _MAX_POLL_MS)
        headers["openai-poll-after-ms"] = str(wait_ms)
    return Response(video.model_dump_json(), headers=headers, media_type="application/json")
