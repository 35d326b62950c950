"""Decides whether a request that repeats an `Idempotency-Key` asks for the same video as the first one.

A `Job` is the stored row of one video, and the *takes* of a request are its `n` videos, which differ only in their
seed. A *source* is the photo that a video animates or the video that it continues.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from magicid.clips.prompts import TOKEN
from magicid.errors import MagicIDError
from serve.api.call import Call
from serve.api.errors import ApiError
from serve.api.schemas.video_request import CreateVideo, ExtendVideo
from serve.api.videos.validation import validate
from serve.schema import Job, ScaledTarget, VideoRequest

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


def check_same_request(call: Call, body: CreateVideo, job: Job) -> None:
    """Raise ApiError (422) if `body` asks for another video than `job`, or the error of `validate` if it is invalid.

    An unchanged body is not validated again, because its source or its adapter version may be gone by now.
    """
    if job.body_sha256 == body.sha256():
        return
    source = job.request.source
    has_same_source = _source_id(body) == (source.id if source else None)
    try:
        chosen, takes = validate(call, body)
    except ApiError, MagicIDError:
        if job.body_sha256 is None and source and has_same_source and _has_same_stated_fields(job, body):
            return
        raise
    if not (has_same_source and _is_same_request(job, chosen, takes, body)):
        message = "this Idempotency-Key was used for another video: use a new key"
        raise ApiError(422, "idempotency_key_reused", message, param="idempotency-key")


def _has_same_stated_fields(job: Job, body: CreateVideo) -> bool:
    """Compare the fields that need no source or adapter, for a video that an earlier version stored without a hash."""
    prompt_matches = TOKEN in body.prompt or body.prompt == job.request.prompt  # The stored prompt is filled in.
    seed_matches = body.seed is None or body.n > 1 or body.seed == job.request.seed
    return prompt_matches and seed_matches and job.takes == body.n and _has_same_labels(job, body)


def _has_same_labels(job: Job, body: CreateVideo) -> bool:
    return job.end_user == body.user and job.client_metadata == (body.metadata or None)


def _source_id(body: CreateVideo) -> str | None:
    if isinstance(body, ExtendVideo):
        return body.video.id
    return body.input_reference.file_id if body.input_reference else None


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
    requested = replace(takes[0], **{name: getattr(job.request, name) for name in ("seed", "source", *defaulted)})
    seed_matches = body.seed is None or job.request.seed in {take.seed for take in takes}
    stored_adapters, requested_adapters = (
        [(adapter.target.identity_id, adapter.scale) for adapter in adapters] for adapters in (job.further, chosen[1:])
    )
    stored = (job.target.identity_id, stored_adapters, job.request, job.takes)
    return (
        seed_matches
        and _has_same_labels(job, body)
        and stored == (chosen[0].target.identity_id, requested_adapters, requested, body.n)
    )
