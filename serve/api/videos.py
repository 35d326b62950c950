"""The routes of videos: create, list, look, cancel one or many, delete.

Routes are plain functions, which the framework runs in threads: no database or storage call stops the event loop.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Literal

import sqlalchemy as sa
from fastapi import APIRouter, Depends, Header, Query, Response

from magicid.clips.prompts import TOKEN, for_people
from magicid.errors import BackboneError, MagicIDError
from magicid.models import locations
from magicid.runs.directory import Run, identity_uri
from magicid.storage import sha256_json
from serve.api.adapters import choose, class_word, people_words
from serve.api.body import SCHEMA, read_body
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
from serve.api.prompt_tags import read_tags, without_tags
from serve.api.texts import Name
from serve.clips import remove_all
from serve.schema import OPEN, Job, ScaledTarget, VideoRequest
from serve.webhooks import address_policy, check_url

_log = logging.getLogger("magicid.serve")
_POLL_MS, _POLL_MS_PER_PLACE, _POLL_MS_MOST = 1000, 100, 10_000  # who is far back in the queue need not ask often

# Value of a request -> the fields that decide it. What they leave open is the recipe's, which may have changed since.
_DECIDED_BY = {
    "frames": ("num_frames", "seconds"),
    "height": ("size",),
    "width": ("size",),
    "fps": ("fps",),
    "steps": ("num_inference_steps",),
    "guidance_scale": ("guidance_scale",),
    "steering": ("steering",),
}

router = APIRouter(tags=["videos"])
Body = Annotated[CreateVideo, Depends(read_body)]
IdempotencyKey = Annotated[
    str | None,
    Header(
        pattern=r"^[\x20-\x7e]{1,255}$",
        description="the same key again is the same video; without it, every call is a video of its own",
    ),
]
RetryCount = Annotated[
    int | None,
    Header(
        alias="x-stainless-retry-count",
        ge=0,
        description="sent by the `openai` client: above 0, the call is the equal one before it, if there is one",
    ),
]


@router.post("/v1/videos", openapi_extra=SCHEMA, response_model=Video)
def create_video(
    call: Authorized, body: Body, idempotency_key: IdempotencyKey = None, retry_count: RetryCount = None
) -> Response:
    """Queue a video, or `n` takes of it: all or none. Answered when its record is durable, with the first of them.

    Poll it until its status is completed or failed; `other_takes` are the ids of the others.
    """
    body = read_tags(call, body)
    chosen = choose(call, body)
    takes = call.context.limits.requests(_named(call, body, chosen), chosen[0].scale)
    _check_takes(call, body.n)
    if body.people:
        _check_detector(call)
    if body.require_verified:
        _check_verifiable(call, chosen, len(body.people or ()))
    _check_webhook(call, body.webhook_url)
    fields = sha256_json(body.model_dump(mode="json", exclude_none=True))
    key = hashlib.sha256(idempotency_key.encode()).hexdigest() if idempotency_key else None
    job, made = call.jobs.create(
        call.tenant.name,
        chosen[0].target,
        takes[0],
        request_id=call.request_id,
        dedupe_key=f"key:{key}" if key else f"body:{fields}",
        dedupe_s=math.inf if key else call.context.settings.dedupe_s if retry_count else 0,
        others=takes[1:],
        further=chosen[1:],
        webhook_url=body.webhook_url,
        limit=call.tenant.max_open,
        gpu_seconds_per_month=call.tenant.gpu_seconds_per_month,
        note=lambda connection, job: _note_created(call, connection, job),
    )
    if made:
        _log_prompt(call, job)
    elif key and not _same(job, chosen, takes, body):
        message = "this Idempotency-Key was used for another video: use a new key"
        raise ApiError(422, "idempotency_key_reused", message, param="idempotency-key")
    return _answer(call.video(job))


@router.get("/v1/videos")
def list_videos(
    call: Authorized,
    limit: Annotated[int, Query(ge=1, le=100)] = 20,
    after: Annotated[str | None, Query(description="`last_id` of the page before")] = None,
    order: Annotated[Literal["asc", "desc"], Query(description="by time of creation")] = "desc",
    tenant: Annotated[Name | None, Query(description="for an admin's key: only this tenant's")] = None,
) -> VideoList:
    """The videos of this key; for an admin's, all."""
    scope = call.scope if tenant is None else call.tenant_named(tenant)
    found, has_more = call.jobs.list(scope, limit=limit, after=after, order=order)
    videos = [call.video(job) for job in found]
    ends = (videos[0].id, videos[-1].id) if videos else (None, None)
    return VideoList(data=videos, first_id=ends[0], last_id=ends[1], has_more=has_more)


@router.get("/v1/limits")
def read_limits(call: Authorized) -> VideoLimits:
    """What a new video may be, and what it is without further fields."""
    return call.context.limits.told()


@router.post("/v1/prompts/length")
def measure_prompt(call: Authorized, body: Prompt) -> PromptLength:
    """Count a prompt's tokens as the video model will. The text is kept nowhere."""
    return call.context.limits.length(without_tags(body.prompt))


@router.get("/v1/videos/{video_id}", response_model=Video)
def retrieve_video(call: Authorized, video_id: VideoId) -> Response:
    """One video. While it is open, `openai-poll-after-ms` says when to ask again."""
    return _answer(call.video(*call.jobs.get_with_position(video_id, call.scope)))


@router.post("/v1/videos/{video_id}/cancel", response_model=Video)
def cancel_video(call: Authorized, video_id: VideoId) -> Response:
    """Stop a video: it ends as failed with the code `cancelled`. One that is finished stays as it is."""
    job = call.jobs.cancel(video_id, call.scope)
    call.note("video.cancel", job.id, status=job.status)
    return _answer(call.video(job))


@router.post("/v1/videos/cancel")
def cancel_videos(call: Authorized, body: CancelVideos) -> VideosCancelled:
    """Stop all open videos of this key, or some of them: as one by one, but in one call. `{}` means all."""
    whose = call.scope if body.ids is not None and body.tenant is None else body.tenant or call.tenant.name
    cancelled = call.jobs.cancel_open(
        whose if whose is None else call.tenant_named(whose),
        ids=body.ids,
        status=body.status,
        identity_id=body.identity,
        note=lambda connection, job: call.note("video.cancel", job.id, connection, status=job.status),
    )
    return VideosCancelled(cancelled=cancelled)


@router.delete("/v1/videos/{video_id}")
def delete_video(call: Authorized, video_id: VideoId) -> VideoDeleted:
    """Remove a video and its record; one that is open is stopped."""
    job, location = call.jobs.get(video_id, call.scope), call.context.settings.clips_location
    # The file goes first: were the record gone and the file not, nobody could ask for it again.
    remove_all(location, job)
    last = call.jobs.delete(job.id, call.scope)
    if last != job or last.status in OPEN:  # a clip may have been stored in between
        remove_all(location, last)
    call.note("video.delete", job.id, model=job.target.model, status=last.status)
    return VideoDeleted(id=job.id)


@router.post("/v1/videos/edits", include_in_schema=False)
@router.post("/v1/videos/extensions", include_in_schema=False)
@router.post("/v1/videos/characters", include_in_schema=False)
@router.get("/v1/videos/characters/{character_id}", include_in_schema=False)
@router.post("/v1/videos/{video_id}/remix", include_in_schema=False)
def refuse_to_edit(call: Authorized) -> None:
    """The rest of the client's videos resource: known, so that the answer says what there is instead."""
    message = (
        "edit, extend, remix and characters are not offered: POST /v1/videos makes new videos, of the people in GET "
        "/v1/models"
    )
    raise ApiError(404, "not_offered", message)


def _named(call: Call, body: CreateVideo, chosen: list[ScaledTarget]) -> CreateVideo:
    """The body with the person's class word where its texts have `{class_word}`, as those of trainings do.

    With several people, each place is the next one's.
    """
    texts = {"prompt": body.prompt, "negative_prompt": body.negative_prompt}
    open_texts = {field: text for field, text in texts.items() if text and TOKEN in text}
    if not open_texts:
        return body
    words = people_words(call, chosen[: len(body.people)]) if body.people else [class_word(call, chosen)]
    together = not call.context.parts.recipe.backbone.person_width
    return body.model_copy(
        update={field: for_people(text, words, together=together) for field, text in open_texts.items()}
    )


def _check_takes(call: Call, wanted: int) -> None:
    """Refuse more takes than there is ever room for: to try that again would not help."""
    most = min(call.tenant.max_open, call.context.settings.max_queued)
    if wanted > most:
        message = f"n is above the {most} videos that this key may have waiting or running at once: ask for fewer"
        raise ApiError(400, "invalid_value", message, param="n")


def _check_detector(call: Call) -> None:
    """Refuse people where no replica could see who stands where."""
    folder = call.context.parts.recipe.rewards.identity
    try:
        if not locations.is_remote(folder):  # else each replica fetches a copy
            locations.resolve(folder)
    except BackboneError:
        message = (
            "people cannot be had here: the face detector is missing, which the operator gets by `magicid models fetch`"
        )
        raise ApiError(400, "invalid_value", message, param="people") from None


def _check_verifiable(call: Call, chosen: Sequence[ScaledTarget], people: int) -> None:
    """Refuse what could only fail, after all the time that it takes."""
    if call.context.parts.recipe.evaluation.same_person is None:
        message = "cannot be had here: it is not known when this endpoint's recogniser takes two faces for one person"
        raise ApiError(400, "invalid_value", f"require_verified {message}", param="require_verified")
    run, names = Run(call.context.settings.adapters), [each.target.identity_id for each in chosen]
    have_photos = [bool(name and run.has(identity_uri(name))) for name in (names[:people] or names)]
    if not people and sum(have_photos) > 1:
        message = "needs people with faces of their own: a blend is none of them. Name one, or use the field people"
        raise ApiError(400, "invalid_value", f"require_verified {message}", param="require_verified")
    if not (all if people else any)(have_photos):
        message = "needs people who were trained here: without photos nobody can compare the clip"
        raise ApiError(400, "invalid_value", f"require_verified {message}", param="require_verified")


def _check_webhook(call: Call, url: str | None) -> None:
    if url is None:
        return
    if not call.context.settings.webhook_secret:
        raise ApiError(400, "invalid_value", "webhook_url: webhooks are not set up here", param="webhook_url")
    try:
        check_url(url, policy=address_policy(call.context.settings))
    except MagicIDError as error:
        raise ApiError(400, "invalid_value", f"webhook_url: {error}", param="webhook_url") from None


def _same(job: Job, chosen: Sequence[ScaledTarget], takes: Sequence[VideoRequest], body: CreateVideo) -> bool:
    """Whether a repeated call asks for what the first one made. An alias may have moved since, or a take be deleted."""
    left_open = [
        value for value, fields in _DECIDED_BY.items() if all(getattr(body, field) is None for field in fields)
    ]
    asked = replace(takes[0], seed=job.request.seed, **{value: getattr(job.request, value) for value in left_open})
    seed_fits = body.seed is None or job.request.seed in {take.seed for take in takes}
    made, wanted = ([(each.target.identity_id, each.scale) for each in more] for more in (job.further, chosen[1:]))
    ours = (job.target.identity_id, made, job.request, job.takes)
    return seed_fits and ours == (chosen[0].target.identity_id, wanted, asked, body.n)


def _note_created(call: Call, connection: sa.Connection, job: Job) -> None:
    first, *further = [
        {"model": target.model, "owner": target.owner, "consent": target.consent}
        for target in (job.target, *(each.target for each in job.further))
    ]
    call.note("video.create", job.id, connection, **first, **({"further": further} if further else {}))


def _log_prompt(call: Call, job: Job) -> None:
    if call.context.settings.log_prompts:
        told = {"request_id": call.request_id, "job": job.id, "prompt": job.request.prompt}
        _log.info("%s %s prompt: %r", *told.values(), extra=told)


def _answer(video: Video) -> Response:
    """The video as JSON: it is what the framework would check and write once more."""
    headers = {}
    if video.status in OPEN:
        wait_ms = min(_POLL_MS + _POLL_MS_PER_PLACE * (video.queue_position or 0), _POLL_MS_MOST)
        headers["openai-poll-after-ms"] = str(wait_ms)
    return Response(video.model_dump_json(), headers=headers, media_type="application/json")
