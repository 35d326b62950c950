"""The route that turns a video of an enrolled person into ordinary photos."""

from __future__ import annotations

import hashlib
import re
import statistics
from functools import partial
from typing import IO, Annotated

from fastapi import APIRouter, Query, Request
from fastapi.concurrency import run_in_threadpool

from magicid import storage
from magicid.people.lists.rows import LONGEST_TEXT
from serve.api import enrolled, photo_body, photos, reenrolment
from serve.api.call import Authorized, Call
from serve.api.enrolled import IdentityId
from serve.api.enrolment_models import IdentityPhoto, UploadedVideo
from serve.api.errors import ApiError
from serve.api.texts import PlainText
from serve.api.video_body import receive_video
from serve.enrolment.photo_check import PhotoCheckUnavailable, Verdict
from serve.enrolment.video_process import extract_stills
from serve.enrolment.video_rules import MESSAGES
from serve.records.enrolment_rows import Enrolment, TooManyPhotos

_CAPTION = "The caption of every still, with the class word for the person. By default, the job writes captions."
_FORM_FIELDS = {"caption": _CAPTION}
_STILL_NAME = re.compile(r"video-[0-9a-f]{8}-\d+ms\.jpg")
_WAIT_S = 180.0  # A rejection makes the client send the whole video again, so it may wait longer than a photo.

router = APIRouter(tags=["identities"])


@router.put("/v1/identities/{identity_id}/video", openapi_extra=photo_body.openapi_body("VideoForm", _FORM_FIELDS))
async def upload_video(
    call: Authorized,
    request: Request,
    identity_id: IdentityId,
    caption: Annotated[PlainText, Query(max_length=LONGEST_TEXT, description=_CAPTION)] = "",
) -> UploadedVideo:
    """Add up to 12 stills of an MP4, MOV or WebM video as photos. The video and its sound are not kept.

    The video is the request's whole body, or the only file of a multipart form. A rejected video also has the status
    200. Repeating an upload adds no still twice, and never lifts a take-down.
    """
    context = call.context
    # The middleware has checked the identity. Ray Serve would pile the body up in memory during any further wait.
    async with receive_video(request, _FORM_FIELDS) as (video, texts):
        caption = photos.choose_caption(texts, caption)
        enrolment = await run_in_threadpool(prepare_video, call, identity_id)
        async with context.queues.video_decoders.turn(call.tenant.name, _WAIT_S):
            context.parts.photo_checks.warm_up()  # Its replica starts while the video is decoded.
            digest = await run_in_threadpool(_sha256, video)
            extraction = await extract_stills(video, context.parts.recipe)
    stills = {f"video-{digest[:8]}-{time_ms:06d}ms.jpg": jpeg for time_ms, jpeg in extraction.stills.items()}
    verdicts = await _add_stills(call, enrolment, stills, caption)
    stored = await run_in_threadpool(enrolled.describe_photos, call, enrolment)
    results = [photos.describe_upload(name, stills[name], caption, each, stored) for name, each in verdicts.items()]
    code, message = _advice(results, extraction.code)
    return UploadedVideo(
        accepted=any(result.accepted for result in results),
        code=code,
        message=message,
        photos=results,
        odd_photos=photos.odd_names(stored),
    )


def prepare_video(call: Call, requested_id: str) -> Enrolment:
    """Check that a video may be uploaded, and return the enrolment. Raises as `photos.prepare_upload` does."""
    enrolled.require_enabled(call)
    if not call.context.settings.video_enrolment:
        raise ApiError(403, "video_enrolment_disabled", "this endpoint does not accept videos: upload photos instead")
    stored = call.context.parts.photos.of(enrolled.find(call, requested_id).identity_id)
    # An identity with stills needs no room, because this request may repeat the one that filled it.
    name = next((photo.name for photo in stored if _STILL_NAME.fullmatch(photo.name)), "")
    return photos.prepare_upload(call, requested_id, name)[0]


def _sha256(video: IO[bytes]) -> str:
    video.seek(0)
    return hashlib.file_digest(video, "sha256").hexdigest()  # type: ignore[arg-type]  # IO omits `readinto`.


async def _add_stills(call: Call, enrolment: Enrolment, stills: dict[str, bytes], caption: str) -> dict[str, Verdict]:
    """Upload the stills one after another, and return their verdicts by name."""
    for jpeg in stills.values():  # A blocked person's video must add no still at all.
        await run_in_threadpool(reenrolment.check_upload, call, enrolment.tenant, jpeg)
    stored = await run_in_threadpool(call.context.parts.photos.of, enrolment.identity_id)
    hashes = {photo.name: photo.sha256 for photo in stored}
    verdicts = {}
    for name, jpeg in stills.items():
        # A repeated upload can change a still's caption, but it does not replace a file.
        if name in hashes and not (caption and hashes[name] == storage.sha256_bytes(jpeg)):
            verdicts[name] = Verdict(True)
            continue
        add = partial(_add_still, call, enrolment.identity_id, name, jpeg, caption)
        try:
            verdicts[name] = await add()
        except PhotoCheckUnavailable:  # Its replica may still be starting, and a client's retry costs a whole video.
            verdicts[name] = await add()
        if verdicts[name].stage == "caption":  # All stills have this caption, and it is only one violation.
            return dict.fromkeys(stills, verdicts[name])
    return verdicts


async def _add_still(call: Call, identity_id: str, name: str, jpeg: bytes, caption: str) -> Verdict:
    try:  # The person may have withdrawn consent, or have been deleted, since the upload started.
        enrolment, others = await run_in_threadpool(photos.prepare_upload, call, identity_id, name)
        verdict = await photos.add_photo(call, enrolment, name, jpeg, caption, others, lifts=False)
    except TooManyPhotos as error:
        verdict = Verdict(False, error.code)
    if not verdict.accepted and verdict.code in MESSAGES:
        return Verdict(False, verdict.code, MESSAGES[verdict.code])
    return verdict


def _advice(results: list[IdentityPhoto], decoder_code: str) -> tuple[str | None, str | None]:
    """Return a video's code and message. If all stills were rejected, their most frequent reason stands for it."""
    if results and not any(result.accepted for result in results):
        return statistics.mode((result.code, result.message) for result in results)
    return decoder_code or None, MESSAGES.get(decoder_code)
