"""Routes that take down a photo of an enrolled or a manifest's person, and that lift such a take-down."""

from __future__ import annotations

from dataclasses import asdict
from typing import Literal

from fastapi import APIRouter
from fastapi.concurrency import run_in_threadpool
from pydantic import BaseModel, Field

from magicid.people.taken_down import person_key, photo_key
from serve.api.call import Authorized, Call
from serve.api.enrolled import IdentityId, StoredName
from serve.api.enrolment_models import PhotoDeleted
from serve.api.errors import ApiError
from serve.api.identities import authorize_deletion
from serve.api.models.fields import constant
from serve.api.takedown import Cascade, deferring, record_and_remove
from serve.deletion.media import Item, Outcome
from serve.records.deletion.deferred_take_downs import Deferred
from serve.records.deletion.record import label_key
from serve.records.deletion.take_downs import AdminsTakeDown
from serve.records.enrolment_rows import UnknownPhoto

router = APIRouter()


class PhotoAllowed(BaseModel):
    """Confirmation that a photo's take-down was lifted."""

    object: Literal["photo.allowed"] = constant("photo.allowed")
    sha256: str = Field(description="The SHA-256 of the photo.")


@router.delete("/v1/identities/{identity_id}/photos/{name}")
async def delete_photo(
    call: Authorized, identity_id: IdentityId, name: StoredName, cascade: Cascade = False
) -> PhotoDeleted:
    """Take down a photo, so that the endpoint no longer shows it, animates it or compares videos with it.

    An upload is deleted, and further versions are trained without it. During a training, that needs `cascade`, which
    cancels the training. Versions that were trained on the photo, and the job's copy of it, stay until the identity is
    deleted. The response names the videos that begin with the photo.
    """
    items, outcome = await run_in_threadpool(_deny, call, identity_id, name, cascade=cascade)
    if not items:
        raise UnknownPhoto("the identity has no photo with this name", "GET /v1/identities/{id} lists its photos")
    await record_and_remove(call, items)
    return PhotoDeleted(name=name, **asdict(outcome))


@router.delete("/v1/identities/{identity_id}/photos/{name}/take-down")
def allow_photo(call: Authorized, identity_id: IdentityId, name: StoredName) -> PhotoAllowed:
    """Allow the photo again that was last taken down under this name, or that has this SHA-256.

    Only an admin key can lift an admin's take-down. The job's copy is used again, and the photo may be uploaded again.
    Deleted uploads and videos do not return.
    """
    parts, store = call.context.parts, call.jobs.take_downs
    if enrolment := parts.enrolments.find(identity_id, call.tenant.name, admin=call.tenant.admin):
        identity_id, owners = enrolment.identity_id, {enrolment.tenant}
    else:
        identity_id, owners = authorize_deletion(call, identity_id)
    for deferred in store.deferred.find(identity_id):  # These came first.
        parts.deleter.settle(deferred)
    named = [
        take_down
        for person in (person_key(owner, identity_id) for owner in owners)
        for take_down in store.find(label=label_key(person, name)) or store.find(item=photo_key(person, name))
    ]
    if not named:
        raise UnknownPhoto("no photo with this name was taken down", "give its earlier name or its SHA-256")
    last = max(named, key=lambda each: each.at)
    try:
        store.lift(call.sender, identity_id, last.item)
    except AdminsTakeDown:
        raise ApiError(403, "not_an_admin", "an admin took this photo down: ask the operator to allow it") from None
    store.copy_to_run(call.context.settings.adapters, item=last.item)
    return PhotoAllowed(sha256=str(last.photo_sha256))


def _deny(call: Call, requested_id: str, name: str, *, cascade: bool) -> tuple[list[Item], Outcome]:
    parts = call.context.parts
    request = parts.deleter.media(call.sender, cascade=cascade)
    if enrolment := parts.enrolments.find(requested_id, call.tenant.name, admin=call.tenant.admin):
        uploads = {photo.name: photo.sha256 for photo in parts.photos.of(enrolment.identity_id)}
        items = request.find_photos(enrolment.identity_id, enrolment.tenant, uploads, name)
        return items, request.deny(items)
    deferred = Deferred(call.sender, requested_id, name, cascade)
    with deferring(call, deferred):
        items = parts.deleter.find_copies(request, *authorize_deletion(call, requested_id), name)
    outcome = request.deny(items)
    call.jobs.take_downs.deferred.remove(deferred)  # This request may repeat one from an outage.
    return items, outcome
