"""Routes that return the thumbnail of a photo and the avatar of a person, to the person's owner or an admin."""

from __future__ import annotations

from typing import Annotated, Any

from fastapi import APIRouter, Path, Response

from magicid.people.photos import read_image
from magicid.runs.directory import Run, identity_uri
from serve.api import enrolled, own_ids
from serve.api.call import Authorized, Call
from serve.api.enrolled import IdentityId, StoredName
from serve.api.errors import ApiError
from serve.api.file_schemas import file_content
from serve.enrolment.thumbnails import MEDIA_TYPE, encode_thumbnail
from serve.records.enrolment_photos import digest
from serve.records.enrolment_rows import Enrolment, UnknownPhoto
from serve.records.enrolments import check_consent

JPEG_RESPONSE: dict[str, Any] = {
    "response_class": Response,
    "responses": {200: {"description": "A JPEG.", "content": file_content(MEDIA_TYPE)}},
}

router = APIRouter()


@router.get("/v1/identities/{identity_id}/photos/{name}/thumbnail", **JPEG_RESPONSE)
def retrieve_thumbnail(call: Authorized, identity_id: IdentityId, name: StoredName) -> Response:
    """Return a small square JPEG of the head in an uploaded photo, without any of the photo's metadata."""
    enrolment = enrolled.with_current_consent(call, enrolled.find(call, identity_id))
    check_consent(enrolment)
    thumbnail = call.context.parts.photos.thumbnail(enrolment.identity_id, name)
    if thumbnail is None:
        raise UnknownPhoto("the identity has no such photo, or the photo has no thumbnail", "upload the photo")
    return Response(thumbnail, media_type=MEDIA_TYPE)


@router.get("/v1/models/{model}/avatar", **JPEG_RESPONSE)
def retrieve_avatar(
    call: Authorized, model: Annotated[str, Path(description="The `id` of a person's model in GET /v1/models.")]
) -> Response:
    """Return a small square JPEG of a model's person. This requires the owner's key or an admin's.

    It also works for people who were trained from a manifest.
    """
    target = own_ids.resolve(call, model, draw=1.0)
    if target.identity_id is None:
        raise UnknownPhoto("the base model shows no person", "name a person's model from GET /v1/models")
    if not call.tenant.admin and target.owner != call.tenant.name:
        raise ApiError(403, "not_the_owner", "only the identity's owner or an admin may see its photos", param="model")
    call.context.parts.catalog.check_permission([target])
    enrolment = call.context.parts.enrolments.find(target.identity_id, call.tenant.name, admin=call.tenant.admin)
    # `find` also matches own ids, and one of them may equal the id of a manifest's person.
    if enrolment and enrolment.identity_id == target.identity_id:
        avatar = _uploaded_avatar(call, enrolment)
    else:
        avatar = _trained_avatar(call, target.identity_id, target.owner)
    if avatar is None:
        raise UnknownPhoto("this endpoint has no thumbnail of the person", "show a placeholder instead")
    return Response(avatar, media_type=MEDIA_TYPE)


def _uploaded_avatar(call: Call, enrolment: Enrolment) -> bytes | None:
    store = call.context.parts.photos
    if photo := enrolled.avatar_photo(enrolled.describe_photos(call, enrolment)):
        return store.thumbnail(enrolment.identity_id, photo.name)
    # Earlier versions stored no thumbnails. The job's copies stand in, unless they may include a deleted photo.
    is_unchanged = enrolment.trained_photos == digest(store.of(enrolment.identity_id))
    return _trained_avatar(call, enrolment.identity_id, enrolment.tenant) if is_unchanged else None


def _trained_avatar(call: Call, identity_id: str, owner: str | None) -> bytes | None:
    """Crop the job's copy of the person's first photo. The job wrote that small PNG, so the API may decode it."""
    run = Run(call.context.settings.adapters)
    if not run.has(identity_uri(identity_id)):
        return None
    person = run.identity(identity_id)
    # An imported adapter may have the id of another tenant's person.
    if person.owner != owner or not person.photos or not run.has(person.photos[0]):
        return None
    return encode_thumbnail(read_image(run.path(person.photos[0])))
