"""Routes for listing the models that an API key may use and for deleting a person."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Annotated

from fastapi import APIRouter, Path
from fastapi.concurrency import run_in_threadpool

from magicid.errors import StorageError
from magicid.people import blocks
from serve.api import own_ids, repeated_deletions, sources
from serve.api.call import Authorized, Call
from serve.api.errors import ApiError
from serve.api.model_photos import may_see_photos
from serve.api.models import IdentityDeleted, ModelList
from serve.api.repeated_deletions import IdempotencyKey
from serve.api.takedown import REMOVAL_WAIT_S, deferring
from serve.catalog import Model
from serve.deletion.people import Removed, Status, receipt
from serve.records.deletion.deferred_take_downs import Deferred
from serve.records.deletion.deletion_requests import DeletionRequest
from serve.records.tenants import may_use
from serve.run_people import find_owners, recorded_owners
from serve.slow_work import Overloaded

router = APIRouter(tags=["identities"])


@router.get("/v1/models")
def list_models(call: Authorized) -> ModelList:
    """List the base model and the identities that this API key may use, with their versions and aliases."""
    return ModelList(data=_models(call))


@router.get("/v1/models/{model}")
def retrieve_model(
    call: Authorized,
    model: Annotated[str, Path(description="A model name, as in the `model` field of a video request.")],
) -> Model:
    """Return one model. If the name ends in `@<version or alias>`, the response still describes all of its versions."""
    identity_id = own_ids.resolve(call, model, draw=1.0).identity_id
    return next(candidate for candidate in _models(call) if candidate.identity == identity_id)


@router.delete("/v1/identities/{identity_id}")
async def delete_identity(
    call: Authorized,
    identity_id: Annotated[
        str, Path(description="The `id` of an enrolled identity, or the `identity` field of the person's model.")
    ],
    idempotency_key: IdempotencyKey = None,
) -> IdentityDeleted:
    """Delete a person's adapters, photos, embeddings, training files and grants, and every tenant's videos of them.

    Only the identity's owner or an admin may do this. Videos in progress and an unfinished training are stopped.

    The person is denied at once. The `status` may be `pending` if a running job can still write files, or many remain.
    The deletion then completes by itself, and a repeated request returns its current `status`. Send an
    `Idempotency-Key` if you repeat a request with your own `id`, which is free for a new person at once. Without a key,
    the repetition of a request that was `complete` at once returns 404. The endpoint also finishes a deletion whose
    request was interrupted, or returned 503 because the storage was unavailable.

    An enrolled identity belongs to the tenant that created it. Otherwise, the owner is read from the manifests of the
    person's adapters. If no manifest is readable, the owner is read from the person's record in the run directory. If
    the person was already deleted from the run directory, the owner is read from the remaining videos. If no owner is
    found, only an admin may delete the person.
    """
    removed = Removed()
    name, remove = await run_in_threadpool(_record, call, identity_id, idempotency_key)
    status: Status = "pending"
    with suppress(Overloaded):  # The dispatcher then removes the data.
        status = await call.context.queues.removals.run(call.tenant.name, partial(remove, removed), REMOVAL_WAIT_S)
    return await run_in_threadpool(_describe, call, name, status, removed)


def _record(call: Call, identity_id: str, idempotency_key: str | None) -> tuple[str, Callable[[Removed], Status]]:
    """Deny a person and record that. Return the caller's id for them, and the function that removes their data."""
    earlier = repeated_deletions.by_key(call, identity_id, idempotency_key)
    deleter = call.context.parts.deleter
    key_receipt = receipt(call.tenant.name, identity_id, idempotency_key) if idempotency_key else None
    # A known key's deletion is already stored, and its id may belong to another person by now.
    with nullcontext() if earlier else deferring(call, Deferred(call.sender, identity_id, receipt=key_receipt)):
        try:
            request = _new_request(call, identity_id)
        except ApiError:
            request = None
            earlier = earlier or repeated_deletions.by_id(call, identity_id)
            if not earlier:
                raise
            repeated_deletions.remember_key(call, identity_id, idempotency_key, earlier)
        if request is None or (earlier and blocks.id_hash(request.identity_id) not in earlier):
            return identity_id, partial(repeated_deletions.resume, call, earlier)
        repeated_deletions.remember_key(call, identity_id, idempotency_key, {blocks.id_hash(request.identity_id)})
        request = deleter.requests.add(request)
    with suppress(StorageError):  # `carry_out` tries again, and deletes the videos before it reports the error.
        deleter.record(request)
    return request.name, partial(deleter.carry_out, request)


def _new_request(call: Call, requested_id: str) -> DeletionRequest:
    """Return the request to delete the person who has this id now. Raises ApiError as `authorize_deletion` does."""
    enrolments = call.context.parts.enrolments
    if enrolment := enrolments.find(requested_id, call.tenant.name, admin=call.tenant.admin):
        identity_id = enrolment.identity_id
        owners = {enrolment.tenant}
    else:
        identity_id, owners = authorize_deletion(call, requested_id)
    name = enrolment.name if enrolment else identity_id
    return DeletionRequest(identity_id, name, sorted(owners), call.tenant.name, call.request_id, enrolments.clock())


def _describe(call: Call, name: str, status: Status, removed: Removed) -> IdentityDeleted:
    return IdentityDeleted(
        id=name,
        status=status,
        adapters=removed.adapters,
        files=removed.files,
        videos=removed.videos,
        # Only the audit log names these people, who may belong to other tenants.
        photos_elsewhere=any(_is_visible(call, other) for other in removed.photos_kept_with),
        pushed_to=removed.pushed_to,
    )


def _models(call: Call) -> list[Model]:
    """List the models that the API key may use.

    Each model includes how many of its videos underwent face verification, and how many of those passed.
    """
    counts = {(row.identity_id, row.version): row for row in call.jobs.verified(call.scope)}
    catalog = call.context.parts.catalog
    models, takes_sources = catalog.models(call.tenant), not sources.why_not_offered(call.context.parts.recipe)
    for model in models:
        if takes_sources and model.identity and not catalog.class_words.is_imported(model.identity, model.versions[-1]):
            model.can_extend, model.can_animate = True, may_see_photos(call, model.owned_by)
        if count := counts.get((model.identity or "", model.default_version or "")):
            model.videos, model.verified = count.videos, count.verified
    return models


def authorize_deletion(call: Call, requested_id: str) -> tuple[str, set[str]]:
    """Check that the API key may delete an identity. Return the stored spelling of its id, and its owners.

    Raises:
        ApiError: 404 if the identity is unknown or this key may not use it. 403 if the key may use the identity but its
            tenant does not own it.
    """
    found = find_owners(call.context.parts.deleter.run, call.jobs, requested_id, call.sender)
    if found and call.sender.may_delete(found.owners):
        return found.identity_id, found.owners
    if found and found.is_published and any(may_use(call.tenant, found.identity_id, owner) for owner in found.owners):
        raise ApiError(403, "not_the_owner", "only the identity's owner or an admin may delete it", param="identity_id")
    message = "the identity does not exist or this key may not use it: GET /v1/models lists the available ones"
    raise ApiError(404, "identity_not_found", message, param="identity_id")


def _is_visible(call: Call, identity_id: str) -> bool:
    """Return whether the API key may know that an identity of the run exists."""
    owners = recorded_owners(call.context.parts.deleter.run, identity_id) or {""}
    return any(may_use(call.tenant, identity_id, owner) for owner in owners)
