"""The route that returns the thumbnail of an uploaded photo to the person's owner, a reviewer or an admin."""

from __future__ import annotations

from typing import Any

from fastapi import APIRouter, Response

from serve.api.call import AuthorizedForReview
from serve.api.people import enrolment_lookup
from serve.api.people.enrolment_lookup import IdentityId, StoredName
from serve.api.schemas.files import file_content
from serve.enrolment.thumbnails import MEDIA_TYPE
from serve.records.enrolment_rows import UnknownPhoto
from serve.records.enrolments import check_consent

JPEG_RESPONSE: dict[str, Any] = {
    "response_class": Response,
    "responses": {200: {"description": "A JPEG.", "content": file_content(MEDIA_TYPE)}},
}

router = APIRouter()


@router.get("/v1/identities/{identity_id}/photos/{name}/thumbnail", **JPEG_RESPONSE)
def retrieve_thumbnail(call: AuthorizedForReview, identity_id: IdentityId, name: StoredName) -> Response:
    """Return a small square JPEG of the head in an uploaded photo, without any of the photo's metadata."""
    found = call.context.parts.enrolments.get(identity_id, call.tenant.name, admin=call.tenant.reviews_everyone)
    enrolment = enrolment_lookup.with_current_consent(call, found)
    check_consent(enrolment)
    thumbnail = call.context.parts.photos.thumbnail(enrolment.identity_id, name)
    if thumbnail is None:
        raise UnknownPhoto("the identity has no such photo, or the photo has no thumbnail", "upload the photo")
    return Response(thumbnail, media_type=MEDIA_TYPE)
