"""The route that turns a video of an enrolled person into ordinary photos."""

from __future__ import annotations

import hashlib
import statistics
from typing import IO, Annotated

from fastapi import APIRouter, Query, Request
from fastapi.concurrency import run_in_threadpool

from magicid import storage
from magicid.people.lists.rows import LONGEST_TEXT
from magicid.runs.directory import Run
from serve.api.call import Authorized, Call
from serve.api.errors import ApiError
from serve.api.people import enrolment_lookup
from serve.api.people.enrolment_lookup import IdentityId
from serve.api.photos import photo_body, upload_routes
from serve.api.photos.selfie_body import receive_video, unless_disconnected
from serve.api.photos.selfie_frames import VideoStills
from serve.api.schemas.enrolment import Explanation, IdentityPhoto, UploadedVideo
from serve.api.schemas.texts import PlainText
from serve.enrolment.video_process import Extraction, extract_stills
from serve.enrolment.video_rules import MESSAGES, VIDEO_ID_PATTERN, still_name, video_of
from serve.records.enrolment_rows import Enrolment, TooManyPhotos

_CAPTION = "The caption of every still, with the class word for the person. By default, the job writes captions."
_REPLACES = (
    "The `video` of an earlier upload, whose stills this video's replace once enough of them have passed. If the "
    "identity has no such stills, nothing is replaced."
)
_FORM_FIELDS = {"caption": _CAPTION}
# A rejection makes the client send the whole video again. Fifty HD videos take this long in one slow decoder.
_WAIT_S = 1800.0

router = APIRouter(tags=["identities"])


@router.put("/v1/identities/{identity_id}/video", openapi_extra=photo_body.openapi_body("VideoForm", _FORM_FIELDS))
async def upload_video(
    call: Authorized,
    request: Request,
    identity_id: IdentityId,
    caption: Annotated[PlainText, Query(max_length=LONGEST_TEXT, description=_CAPTION)] = "",
    replaces: Annotated[str, Query(pattern=f"^({VIDEO_ID_PATTERN})?$", description=_REPLACES)] = "",
) -> UploadedVideo:
    """Add up to 12 stills of an MP4, MOV or WebM video as photos. The video and its sound are not kept.

    The video is the request's whole body, or the only file of a multipart form. A rejected video also has the status
    200. Repeating an upload adds no still twice, and never lifts a take-down.
    """
    # The middleware has checked the identity. Ray Serve would pile the body up in memory during any further wait.
    async with receive_video(request, _FORM_FIELDS) as (video, texts):
        caption = upload_routes.choose_caption(texts, caption)
        enrolment = await run_in_threadpool(prepare_video, call, identity_id)
        video_id, extraction = await unless_disconnected(request, _decode(call, video))
    files = {still_name(video_id, time_ms): jpeg for time_ms, jpeg in extraction.stills.items()}
    if files and replaces in ("", video_id):
        files = await run_in_threadpool(_earlier_choice, call, enrolment, video_id, files) or files
    verdicts, replaced = await VideoStills(call, enrolment, video_id, files, caption).store(replaces)

    stored = await run_in_threadpool(enrolment_lookup.describe_photos, call, enrolment)
    results = [
        upload_routes.describe_upload(name, files[name], caption, verdicts[name], stored) for name in sorted(verdicts)
    ]
    is_accepted = any(result.accepted for result in results)
    advice = []
    if is_accepted:  # The stills were chosen for the room that was left, so the others are no rejected photos.
        results = [result for result in results if result.code != TooManyPhotos.code]
        advice = _advice(call, extraction, video_id, stored, has_left_out=len(results) < len(verdicts))
    reason = next(iter(advice), None) if is_accepted else _rejection(results, extraction)
    return UploadedVideo(
        accepted=is_accepted,
        code=reason.code if reason else None,
        message=reason.message if reason else None,
        advice=advice,
        video=video_id if is_accepted else None,
        replaced=replaced,
        photos=results,
        odd_photos=upload_routes.odd_names(stored),
    )


def prepare_video(call: Call, requested_id: str) -> Enrolment:
    """Check that a video may be uploaded, and return the enrolment. Raises as `upload_routes.prepare_upload` does."""
    enrolment_lookup.require_enabled(call)
    if not call.context.settings.video_enrolment:
        raise ApiError(403, "video_enrolment_disabled", "this endpoint does not accept videos: upload photos instead")
    stored = call.context.parts.photos.of(enrolment_lookup.find(call, requested_id).identity_id)
    # An identity with stills needs no room, because this request may replace them, or repeat an upload.
    name = next((photo.name for photo in stored if video_of(photo.name)), "")
    return upload_routes.prepare_upload(call, requested_id, name)[0]


async def _decode(call: Call, video: IO[bytes]) -> tuple[str, Extraction]:
    """Wait for a decoder, and return the video's id and its stills."""
    context = call.context
    async with context.queues.video_decoders.turn(call.tenant.name, _WAIT_S):
        context.parts.photo_checks.warm_up()  # Its replica starts while the video is decoded.
        video_id = await run_in_threadpool(_video_id, video)
        return video_id, await extract_stills(video, context.parts.recipe)


def _video_id(video: IO[bytes]) -> str:
    video.seek(0)
    return hashlib.file_digest(video, "sha256").hexdigest()[:8]  # type: ignore[call-overload]  # IO omits `readinto`.


def _earlier_choice(call: Call, enrolment: Enrolment, video_id: str, files: dict[str, bytes]) -> dict[str, bytes]:
    """Return the video's stored stills if another version chose them, so that a repeated upload changes no photo."""
    own = [photo for photo in call.context.parts.photos.of(enrolment.identity_id) if video_of(photo.name) == video_id]
    if all(photo.name in files for photo in own):
        return {}
    run = Run(call.context.settings.adapters)
    return {photo.name: storage.read_bytes(run.path(photo.uri)) for photo in own}


def _advice(
    call: Call, extraction: Extraction, video_id: str, stored: list[IdentityPhoto], *, has_left_out: bool
) -> list[Explanation]:
    """Return the advice for an accepted video, with the most important first."""
    codes = [code for code in (extraction.code, *extraction.further_advice) if code]
    if has_left_out:
        codes.append("little_room")
    has_other_photos = any(photo.video != video_id for photo in stored)
    if has_other_photos or not call.context.parts.photos.room_beside(len(stored)):
        codes = [code for code in codes if code != "stills_alike"]  # The person has followed it, or cannot.
    return [Explanation(code=code, message=MESSAGES[code]) for code in codes]


def _rejection(results: list[IdentityPhoto], extraction: Extraction) -> Explanation:
    """Return why a video added no still. If its stills were rejected, their most frequent reason stands for it."""
    if not results:
        return Explanation(code=extraction.code, message=MESSAGES[extraction.code])
    code, message = statistics.mode((result.code, result.message) for result in results)
    return Explanation(code=str(code), message=str(message))
