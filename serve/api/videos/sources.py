"""Finds the photo that a request animates or the video that it continues, and checks that the caller may use it.

Ids are only looked up, and never become part of a path. The replica checks the faces in a photo, after cropping it.
"""

from __future__ import annotations

import io
from collections.abc import Sequence
from typing import Any

import sqlalchemy as sa
from PIL import Image

from magicid import storage, video_models
from magicid.clips.framing import clip_size
from magicid.recipe import Recipe
from magicid.runs.directory import Run
from serve.api.call import Call
from serve.api.errors import ApiError
from serve.api.photos.view_routes import authorize_photos, training_photo_paths
from serve.api.schemas.lora import Lora
from serve.api.schemas.video_request import CreateVideo, ExtendVideo
from serve.api.videos.adapters import resolve_adapters
from serve.api.videos.prompt_tags import read_tags
from serve.deletion.service import Deleter
from serve.enrolment import verification
from serve.enrolment.fingerprints import Fingerprint
from serve.records.enrolment_rows import Enrolment
from serve.records.job_lookup import NotFound
from serve.schema import COMPLETED, FAILED, Job, ScaledTarget, Source, Target

# The names of the request's fields.
_PHOTO = "input_reference"
_VIDEO = "video"

Resolved = tuple[CreateVideo, list[ScaledTarget], Source | None]


def why_not_offered(recipe: Recipe) -> str | None:
    """Return why an endpoint with this recipe neither animates photos nor continues videos, or None if it does."""
    unverifiable = "this server cannot verify faces until its operator sets evaluation.verified"
    return recipe.backbone.why_no_first_frame() or (None if recipe.evaluation.same_person else unverifiable)


def resolve(call: Call, body: CreateVideo) -> Resolved:
    """Return a request's body without `<lora:...>` tags and with its source's defaults, its adapters and its source.

    Raises:
        ApiError: The source is unknown or unsuitable, or the key may not use it. See also `resolve_adapters`.
        NotFound: The video does not exist, or the key may not see it.
    """
    field = _VIDEO if isinstance(body, ExtendVideo) else _PHOTO
    if getattr(body, field) and (reason := why_not_offered(call.context.parts.recipe)):
        raise _invalid(field, f"{reason}: request a video from text alone")
    if isinstance(body, ExtendVideo):
        return _continuation(call, body, call.jobs.get(body.video.id, call.scope))
    body = read_tags(call, body)
    chosen = resolve_adapters(call, body)
    if body.input_reference is None:
        return body, chosen, None
    if body.people:
        raise _invalid(_PHOTO, "a photo shows one person: name that person in model, and omit people")
    target = chosen[0].target
    name = body.input_reference.file_id
    enrolment = authorize_photos(call, target)
    source, aspect = _uploaded_photo(call, enrolment, name) if enrolment else _trained_photo(call, target, name)
    return body.model_copy(update={"size": body.size or _size_for(call.context.parts.recipe, aspect)}), chosen, source


def check_still_available(connection: sa.Connection, job: Job) -> None:
    """In the transaction that creates a job, raise as `resolve` does if its source was taken down since."""
    if (source := job.request.source) and Deleter.is_source_gone(connection, job):
        raise _unknown_photo() if source.kind == "photo" else NotFound("the video was deleted", "choose another one")


def _uploaded_photo(call: Call, enrolment: Enrolment, name: str) -> tuple[Source, float]:
    """Return an enrolled person's photo and its aspect ratio."""
    parts = call.context.parts
    (photos,) = parts.photos.of_all([enrolment.identity_id]).values()
    photo = next((photo for photo in photos if photo.name == name), None)
    if photo is None:
        raise _unknown_photo()
    state = verification.read(parts.enrolments, enrolment, [photo])
    if state.wait_reason and state.status != "photos_differ":
        raise _invalid(_PHOTO, "the person has no attested selfie: verify the person first")
    if state.wait_reason:  # The photo may be newer than the last training.
        raise _invalid(_PHOTO, "the photo does not match an attested selfie: verify the person, or use another photo")
    return Source("photo", name, photo.uri, photo.sha256), Fingerprint.decode(photo.fingerprint).thumbnail.aspect


def _trained_photo(call: Call, target: Target, name: str) -> tuple[Source, float]:
    """Return the job's copy of a photo of a manifest's person, and its aspect ratio."""
    run = Run(call.context.settings.adapters)
    uri = training_photo_paths(call, target).get(name)
    if uri is None or not run.has(uri):
        raise _unknown_photo()
    data = storage.read_bytes(run.path(uri))
    width, height = Image.open(io.BytesIO(data)).size
    return Source("photo", name, uri, storage.sha256_bytes(data)), width / height


def _size_for(recipe: Recipe, aspect: float) -> str:
    """Return the size at which a photo is trained. The recipe's wide frame would cut off the head of a portrait."""
    sampling = recipe.sampling
    step = video_models.get(recipe.backbone.kind).pixel_step
    height, width = clip_size(sampling.height, round(aspect * sampling.height), sampling.height, sampling.width, step)
    return f"{width}x{height}"


def _continuation(call: Call, body: CreateVideo, video: Job) -> Resolved:
    if video.tenant != call.tenant.name:  # Only an admin key finds such a video.
        raise _invalid(_VIDEO, f"it belongs to the tenant {video.tenant}: continue it with that tenant's key")
    if video.status != COMPLETED:
        code = "video_failed" if video.status == FAILED else "video_not_ready"
        raise ApiError(409, code, "only a completed video can be continued: check its status", param=_VIDEO)
    call.context.check_permission(adapter.target for adapter in video.adapters)
    # The new video would deliver the frames of a rejected version again.
    call.context.parts.catalog.check_approval((adapter.target for adapter in video.adapters), call.tenant)
    if not (video.made and video.made.verified):
        raise _invalid(_VIDEO, "it did not pass face verification: generate it again with several candidates")
    settings = call.context.settings
    made = video.made
    # Copied frames are not moderated or labelled again.
    if settings.moderation and not made.moderated:
        raise _invalid(_VIDEO, "it has no record of moderation, which this endpoint requires: generate it again")
    if settings.visible_label and not made.labelled:
        raise _invalid(_VIDEO, "it has no record of the visible label, which this endpoint requires: generate it again")
    inherited: dict[str, Any] = {"size": video.request.size, "fps": video.request.fps}
    for field, value in inherited.items():
        if getattr(body, field) not in (None, value):
            raise _invalid(field, f"the source video has {value}: omit {field}")
    body = read_tags(call, body)
    if not (body.model or body.people or body.lora):
        inherited |= _adapter_fields(call, video)
    body = body.model_copy(update=inherited)
    chosen = resolve_adapters(call, body)
    has_same_places = (len(body.named_people), body.strangers) == (video.request.people, video.request.strangers)
    # Consent, blocks and deletion find a video by its adapters, so these must cover the earlier frames too.
    if _identities(chosen) != _identities(video.adapters) or not has_same_places:
        raise _invalid("model", "a continuation needs the same people and styles: omit model, people and lora")
    source = Source(
        "video",
        video.id,
        str(video.video_uri),
        str(video.video_sha256),
        video.request.total_frames,
        made.moderated,
        made.labelled,
    )
    return body, chosen, source


def _adapter_fields(call: Call, video: Job) -> dict[str, Any]:
    """Return the request fields that select a video's adapters, with their versions and strengths."""
    loras = [Lora(name=_inherited_name(call, each.target), scale=each.scale) for each in video.adapters]
    people = video.request.people
    return {
        "people": video.request.with_strangers(lora.name for lora in loras[:people]) or None,
        "lora": loras[people:],
    }


def _inherited_name(call: Call, target: Target) -> str:
    """Name an adapter's version, or the person's served version if that one has been deleted."""
    name = str(target.identity_id)
    exists = call.context.parts.catalog.published.person(name, call.tenant).choose(target.version, draw=1.0)
    return f"{name}@{target.version}" if exists else name


def _identities(adapters: Sequence[ScaledTarget]) -> list[tuple[str | None, str | None]]:
    return [(adapter.target.identity_id, adapter.target.owner) for adapter in adapters]


def _unknown_photo() -> ApiError:
    message = "the person has no such photo: GET /v1/models/{model}/photos lists their photos"
    return ApiError(404, "photo_not_found", message, param=_PHOTO)


def _invalid(field: str, message: str) -> ApiError:
    return ApiError(400, "invalid_value", f"{field}: {message}", param=field)
