"""Routes that delete a photo and lift its take-down, and the error responses of all deletions.

A take-down is the lasting record that forbids the use of a deleted photo, including the training job's copy of it.
`magicid.people.privacy.taken_down` describes an exception for steering and face verification.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import Annotated, Literal

from fastapi import APIRouter, Query
from pydantic import BaseModel, Field

from serve.api.call import Authorized, Call
from serve.api.errors import ApiError
from serve.api.people.enrolment_lookup import IdentityId, StoredName
from serve.api.schemas.enrolment import PhotoDeleted
from serve.api.schemas.fields import constant
from serve.deletion.service import Deleter, Postponed
from serve.records.deletion.sender import AdminsTakeDown
from serve.records.tenants import may_use
from serve.run_people import NotDeletable

Cascade = Annotated[
    bool,
    Query(description="Whether to also delete every video that contains it. This works even if it is already gone."),
]
_RETRY_S = 2.0

router = APIRouter()


class PhotoAllowed(BaseModel):
    """Confirmation that a photo's take-down was lifted."""

    object: Literal["photo.allowed"] = constant("photo.allowed")
    sha256: str = Field(description="The SHA-256 of the photo.")


@router.delete("/v1/identities/{identity_id}/photos/{name}")
async def delete_photo(
    call: Authorized, identity_id: IdentityId, name: StoredName, cascade: Cascade = False
) -> PhotoDeleted:
    """Delete a photo, so that the endpoint no longer shows it, animates it or compares videos with it.

    An upload is deleted, and further versions are trained without it. During a training, that needs `cascade`, which
    cancels the training. Versions that were trained on the photo stay until you delete them, and the job's copy stays
    until the next training. The response names the videos that begin with the photo.
    """
    with deleting(call) as deleter:
        queue = call.context.queues.removals
        outcome = await deleter.delete_photo(call.sender, identity_id, name, queue, cascade=cascade)
    return PhotoDeleted(name=name, **asdict(outcome))


@router.delete("/v1/identities/{identity_id}/photos/{name}/take-down")
def allow_photo(call: Authorized, identity_id: IdentityId, name: StoredName) -> PhotoAllowed:
    """Allow the photo again that was last taken down under this name, or that has this SHA-256.

    Only an admin key can lift an admin's take-down. The job's copy is used again, and the photo may be uploaded again.
    Deleted uploads and videos do not return.
    """
    with deleting(call) as deleter:
        return PhotoAllowed(sha256=deleter.lift_take_down(call.sender, identity_id, name))


@contextmanager
def deleting(call: Call) -> Iterator[Deleter]:
    """Yield the deletion service, and raise its errors as ApiError."""
    try:
        yield call.context.parts.deleter
    except Postponed as error:
        raise ApiError(503, "unavailable", str(error), retry_after_s=_RETRY_S) from error
    except AdminsTakeDown:
        raise ApiError(403, "not_an_admin", "an admin took this photo down: ask the operator to allow it") from None
    except NotDeletable as error:
        found = error.found
        if found and found.is_published and any(may_use(call.tenant, found.identity_id, each) for each in found.owners):
            message = "only the identity's owner or an admin may delete it"
            raise ApiError(403, "not_the_owner", message, param="identity_id") from None
        message = "the identity does not exist or this key may not use it: GET /v1/models lists the available ones"
        raise ApiError(404, "identity_not_found", message, param="identity_id") from None
