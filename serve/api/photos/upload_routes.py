"""Routes that add and replace the photos of an enrolled identity.

A photo's *fingerprint* is its stored face embedding and a tiny copy, by which later uploads are checked for duplicates
and for other people. A *take-down* is the record that forbids the use of a deleted photo until it is lifted.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

from fastapi import APIRouter, Path, Query, Request
from fastapi.concurrency import run_in_threadpool
from pydantic import BaseModel, Field, ValidationError

from magicid import storage
from magicid.clips.prompts import for_class
from magicid.people import enrolment_queue
from magicid.people.lists.rows import LONGEST_TEXT
from magicid.people.privacy import permission
from magicid.runs.directory import Run
from serve.api import deletion, moderation
from serve.api.call import Authorized, Call
from serve.api.errors import field_error
from serve.api.people import enrolment_lookup, reenrolment
from serve.api.people.enrolment_lookup import IdentityId
from serve.api.photos import photo_body, thumbnails, view_routes
from serve.api.schemas.enrolment import IdentityPhoto, UploadedPhoto
from serve.api.schemas.texts import PlainText
from serve.enrolment.odd_photos import ODD_PHOTO
from serve.enrolment.photo_check import MESSAGES, PhotoVerdict
from serve.records.enrolment_photos import Photo
from serve.records.enrolment_rows import Enrolment, EnrolmentError, UnknownIdentity
from serve.records.enrolments import check_consent

NAME_PATTERN = r"^[^\x00-\x1f\x7f-\x9f]{1,100}$"
PhotoName = Annotated[str, Path(pattern=NAME_PATTERN, description="Your name for the photo, of up to 100 characters.")]
_CAPTION = "What the photo shows, with the class word for the person. By default, the job writes a caption."
_CHECK_S = 45.0  # This allows for the start of the checker's replica.
_FORM_FIELDS = {"caption": _CAPTION}
Caption = Annotated[PlainText, Query(max_length=LONGEST_TEXT, description=_CAPTION)]

router = APIRouter(tags=["identities"])


class _FormTexts(BaseModel):
    caption: PlainText = Field("", max_length=LONGEST_TEXT)


@router.put(
    "/v1/identities/{identity_id}/photos/{name}", openapi_extra=photo_body.openapi_body("PhotoForm", _FORM_FIELDS)
)
async def upload_photo(
    call: Authorized, request: Request, identity_id: IdentityId, name: PhotoName, caption: Caption = ""
) -> UploadedPhoto:
    """Check a photo, and store it if it is usable. The same name replaces a photo.

    The photo is the request's whole body, or the only file of a multipart form. A rejected photo also has the status
    200: `accepted` is false, and `code` and `message` say why. Uploading a deleted photo lifts its take-down, but only
    an admin key lifts an admin's.
    """
    enrolment, others = await run_in_threadpool(prepare_upload, call, identity_id, name)
    data, texts = await photo_body.read_photo(request, _FORM_FIELDS)
    caption = choose_caption(texts, caption)
    await run_in_threadpool(reenrolment.check_upload, call, enrolment.tenant, data)
    verdict = await add_photo(call, enrolment, name, data, caption, others, is_still=False)
    stored = await run_in_threadpool(enrolment_lookup.describe_photos, call, enrolment)
    result = describe_upload(name, data, caption, verdict, stored)
    return UploadedPhoto(**result.model_dump(), odd_photos=odd_names(stored))


router.include_router(deletion.router)  # The OpenAPI document lists the routes in this order.
router.include_router(thumbnails.router)
router.include_router(view_routes.router)


def prepare_upload(call: Call, requested_id: str, name: str) -> tuple[Enrolment, list[str]]:
    """Check that a photo may be added. Return the enrolment, and its other photos' fingerprints.

    Raises:
        ApiError: Enrolment is disabled.
        EnrolmentError: The identity is unknown, blocked, without consent or being trained, or it has no room.
    """
    enrolment_lookup.require_enabled(call)
    enrolment = enrolment_lookup.with_current_consent(call, enrolment_lookup.find(call, requested_id))
    check_consent(enrolment)
    return enrolment, call.context.parts.photos.other_fingerprints(enrolment, name)


async def add_photo(
    call: Call, enrolment: Enrolment, name: str, data: bytes, caption: str, others: list[str], *, is_still: bool
) -> PhotoVerdict:
    """Moderate and check a photo, and store it if it passes.

    Args:
        enrolment, others: The results of `prepare_upload`.
        is_still: Whether the endpoint took the photo from a video and named it. A take-down rejects a still, whereas
            the upload of another photo lifts its take-down.
    """
    verdict = await judge_photo(call, enrolment, data, caption, others)
    if not verdict.accepted:
        return verdict
    code = await run_in_threadpool(_store, call, enrolment, name, caption, data, verdict, is_still=is_still)
    return PhotoVerdict(False, code, MESSAGES[code]) if code else verdict


async def judge_photo(call: Call, enrolment: Enrolment, data: bytes, caption: str, others: list[str]) -> PhotoVerdict:
    """Moderate a photo and check it against the fingerprints in `others`, without storing it."""
    text = for_class(caption, enrolment.class_word)
    verdict = await moderation.moderate_upload(call, enrolment.identity_id, data, text)
    return verdict or await check_photo(call, data, others)


def describe_upload(
    name: str, data: bytes, caption: str, verdict: PhotoVerdict, stored: list[IdentityPhoto]
) -> IdentityPhoto:
    """Build the response for one upload, given the identity's photos after it."""
    for photo in stored:
        if verdict.accepted and photo.name == name:  # Its warning also covers photos that arrived during its check.
            return photo
    return IdentityPhoto(
        name=name,
        accepted=verdict.accepted,
        code=verdict.code or None,
        message=verdict.message or None,
        stage=verdict.stage,
        category=verdict.category,
        caption=caption or None,
        bytes=len(data),
    )


def odd_names(stored: list[IdentityPhoto]) -> list[str]:
    """Return the names of the photos that seem to show another person than most."""
    return [photo.name for photo in stored if photo.code == ODD_PHOTO]


async def check_photo(call: Call, data: bytes, others: list[str]) -> PhotoVerdict:
    """Call `PhotoChecks.check` in the tenant's turn. Raises Overloaded or PhotoCheckUnavailable."""
    async with call.context.queues.photo_checks.turn(call.tenant.name, _CHECK_S):
        return await call.context.parts.photo_checks.check(data, others)


def choose_caption(texts: dict[str, str], from_query: str) -> str:
    """Return the caption among a form's text fields, or else the query's. Raises ApiError (400) if it is invalid."""
    try:
        return (_FormTexts.model_validate(texts).caption or from_query).strip()
    except ValidationError as error:
        raise field_error(error.errors(include_url=False, include_input=False)[0]) from None


def _store(
    call: Call, enrolment: Enrolment, name: str, caption: str, data: bytes, verdict: PhotoVerdict, *, is_still: bool
) -> str:
    """Write an accepted photo's file and then its row. Return the code that rejects it after all, if any."""
    run = Run(call.context.settings.adapters)
    identity_id = enrolment.identity_id
    uri = enrolment_queue.new_upload_uri(identity_id, name if is_still else "")
    with stored_file(run, identity_id, uri, data) as sha256:
        photo = Photo(name, uri, sha256, len(data), caption)
        return call.context.parts.deleter.admit_upload(call.sender, enrolment, photo, verdict, lifts=not is_still)


@contextmanager
def stored_file(run: Run, identity_id: str, uri: str, data: bytes) -> Iterator[str]:
    """Write a person's upload and yield its SHA-256. Remove the file again if the block's write of its row is rejected.

    Raises:
        UnknownIdentity: The person has been deleted.
    """
    sha256 = storage.write_bytes(run.path(uri), data)
    if permission.is_deleted(run.location, identity_id):  # The deletion may have missed this file.
        storage.remove(run.path(enrolment_queue.UPLOADS, identity_id))
        raise UnknownIdentity
    try:
        yield sha256
    except EnrolmentError:  # After any other error, the row may have been committed, so the file has to stay.
        storage.remove(run.path(uri))
        raise
