"""Routes for listing the models that an API key may use and for deleting a person."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import product
from time import sleep
from typing import Annotated

from fastapi import APIRouter, Path

from magicid import adapters, ids
from magicid.errors import MagicIDError, StorageError
from magicid.operations import erasure
from magicid.people import blocks, permission, same_photos
from magicid.runs import ledger
from magicid.runs.directory import Run, identity_uri
from magicid.runs.ledger import Record
from serve.api import deletion_status, enrolled, own_ids, reenrolment
from serve.api.call import Authorized, Call
from serve.api.errors import ApiError
from serve.api.models import IdentityDeleted, ModelList
from serve.catalog import Model
from serve.clips import remove_all
from serve.enrolment import progress
from serve.records.tenants import TenantError, may_use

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
def delete_identity(
    call: Authorized,
    identity_id: Annotated[
        str, Path(description="The `id` of an enrolled identity, or the `identity` field of the person's model.")
    ],
) -> IdentityDeleted:
    """Delete a person's adapters, photos, embeddings, training files and grants, and every tenant's videos of them.

    Only the identity's owner or an admin may do this. Videos in progress and an unfinished training are stopped.

    While a training job is running, the `status` may be `pending`, because the job can still write files of the person.
    The deletion then completes by itself, and a repeated request returns its current `status`. After a deletion that
    was `complete` at once, a repeated request returns 404.

    An enrolled identity belongs to the tenant that created it. Otherwise, the owner is read from the manifests of the
    person's adapters. If no manifest is readable, the owner is read from the person's record in the run directory. If
    the person was already deleted from the run directory, the owner is read from the remaining videos. If no owner is
    found, only an admin may delete the person.
    """
    if enrolment := call.context.parts.enrolments.find(identity_id, call.tenant.name, admin=call.tenant.admin):
        enrolled.with_current_consent(call, enrolment)  # This notices a withdrawal by command.
        return _delete(call, enrolment.identity_id, enrolment.name, {enrolment.tenant}, is_enrolled=True)
    try:
        stored_id, owners = _authorize(call, identity_id)
    except ApiError:
        pending = deletion_status.pending_for(call, identity_id)
        if pending is None:
            raise
        return _resume(call, identity_id, pending)
    return _delete(call, stored_id, stored_id, owners, is_enrolled=False)


def _delete(call: Call, identity_id: str, name: str, owners: set[str], *, is_enrolled: bool) -> IdentityDeleted:
    """Delete a person from the run and from the database. `name` is their owners' id for them.

    The record that names the owner goes last, so that the owner can repeat an interrupted request. That record is the
    enrolment's row in the database, or else the adapters. Other API processes accept requests until their catalog is
    refreshed, so the database is purged after that time.
    """
    run = Run(call.context.settings.adapters)
    records: dict[str, Record] = {}
    with suppress(StorageError):  # A damaged ledger must not keep the person's photos in the run.
        records = ledger.read(run)
    reenrolment.store_hashes(call, identity_id, name, owners)
    videos = 0
    if is_enrolled:
        call.context.parts.enrolments.mark_deleted(identity_id)
        if record := records.get(identity_id):  # This charges the GPU time that the reconciler has not seen yet.
            with suppress(MagicIDError):
                progress.apply(call.context.parts.enrolments, run, record, [])
    else:
        videos = _purge(call, identity_id, owners)  # An early purge stops the person's videos sooner.
    status: deletion_status.Status = "pending"
    try:
        removed = erasure.delete(run.location, identity_id)
        with ThreadPoolExecutor(1) as pool:  # Comparing photos may be slow, so it runs during the wait.
            comparison = pool.submit(_with_same_photos, call, identity_id, records)
            sleep(call.context.parts.catalog.published.refresh_s)
            kept = comparison.result()  # Only the audit log names these people, who may belong to other tenants.
        status = deletion_status.of(call, identity_id)
    finally:
        if status == "pending":
            deletion_status.store_receipts(call, identity_id, name, owners)
    copies = erasure.pushed_to(run.location, identity_id)
    videos += _purge(call, identity_id, owners)
    versions, files = _versions_and_files(removed)
    counts = {"files": files, "videos": videos, **({"photos_kept_with": kept} if kept else {})}
    counts |= {"pushed_to": copies} if copies else {}
    call.audit_log("identity.delete", identity_id, owners=sorted(owners), adapters=versions, status=status, **counts)
    return IdentityDeleted(
        id=name,
        status=status,
        adapters=versions,
        files=files,
        videos=videos,
        photos_elsewhere=any(_is_visible(call, other) for other in kept),
        pushed_to=copies,
    )


def _resume(call: Call, requested_id: str, pending: list[str]) -> IdentityDeleted:
    """Answer a repeated request for a person who has left the database, and sweep the run again if that is needed."""
    run = call.context.settings.adapters
    removed = [path for name in pending for path in erasure.delete(run, name)]
    versions, files = _versions_and_files(removed)
    status = deletion_status.of(call, *pending)
    return IdentityDeleted(
        id=requested_id, status=status, adapters=versions, files=files, videos=0, photos_elsewhere=False, pushed_to=[]
    )


def _versions_and_files(removed: list[str]) -> tuple[list[str], int]:
    """Split the result of `erasure.delete` into the adapter versions and the number of other entries."""
    versions = [path.rpartition("/")[2] for path in removed if path.startswith("adapters/")]
    return versions, len(removed) - len(versions)


def _with_same_photos(call: Call, identity_id: str, records: Mapping[str, Record]) -> dict[str, int]:
    """Return `same_photos.kept_with`, without reading the records of the enrolled people who never had these photos."""
    run = Run(call.context.settings.adapters)
    if identity_id not in records:  # The ledger does not describe the run.
        return same_photos.kept_with(run, identity_id)
    tenants = {record.owner for name, record in records.items() if ids.is_enrolled(name)}
    holders: set[str] = set()
    for photo in same_photos.photos_of(run, identity_id):
        holders |= call.context.parts.enrolments.hashes.holders([blocks.photo_hash(each, photo) for each in tenants])
    candidates = [name for name in records if not ids.is_enrolled(name) or blocks.id_hash(name) in holders]
    return same_photos.kept_with(run, identity_id, candidates)


def _models(call: Call) -> list[Model]:
    """List the models that the API key may use.

    Each model includes how many of its videos underwent face verification, and how many of those passed.
    """
    counts = {(row.identity_id, row.version): row for row in call.jobs.verified(call.scope)}
    models = call.context.parts.catalog.models(call.tenant)
    for model in models:
        if count := counts.get((model.identity or "", model.default_version or "")):
            model.videos, model.verified = count.videos, count.verified
    return models


def _authorize(call: Call, requested_id: str) -> tuple[str, set[str]]:
    """Check that the API key may delete an identity. Return the stored spelling of its id, and its owners.

    Raises:
        ApiError: 404 if the identity is unknown or this key may not use it. 403 if the key may use the identity but its
            tenant does not own it.
    """
    run, tenant = call.context.settings.adapters, call.tenant
    unknown = ApiError(
        404,
        "identity_not_found",
        "the identity does not exist or this key may not use it: GET /v1/models lists the available ones",
        param="identity_id",
    )
    folders = adapters.list_folders(run)
    identity_id = ids.known_as(requested_id, folders)
    if identity_id not in folders:  # The id is only looked up here. It does not become part of a path.
        # A person who was deleted from the run first still has rows in the database.
        stored = call.jobs.stored_ids(identity_id) if permission.is_deleted(run, identity_id) else set()
        owners = {owner for spelling in stored for owner in call.jobs.owners_of(spelling)}
        if stored and (tenant.admin or owners == {tenant.name}):
            return ids.known_as(identity_id, sorted(stored)), owners
        raise unknown
    refs = adapters.list_versions(run, identity_id)
    published = {str(adapters.read_manifest(ref.location).get("owner") or "") for ref in refs}
    owners = published or _recorded_owners(run, identity_id)
    if tenant.admin:
        return identity_id, owners or call.jobs.owners_of(identity_id)
    if owners == {tenant.name}:
        return identity_id, owners
    if any(may_use(tenant, identity_id, owner) for owner in published):
        raise ApiError(403, "not_the_owner", "only the identity's owner or an admin may delete it", param="identity_id")
    raise unknown


def _is_visible(call: Call, identity_id: str) -> bool:
    """Return whether the API key may know that an identity of the run exists."""
    owners = _recorded_owners(call.context.settings.adapters, identity_id) or {""}
    return any(may_use(call.tenant, identity_id, owner) for owner in owners)


def _recorded_owners(run: str, identity_id: str) -> set[str]:
    """Return a set with the owner from the person's record in the run directory. It is empty if there is no record."""
    directory = Run(run)
    return {directory.identity(identity_id).owner} if directory.has(identity_uri(identity_id)) else set()


def _purge(call: Call, identity_id: str, owners: set[str]) -> int:
    """Delete the person's video files, grants and database rows, and return the number of deleted videos.

    `serve.records.personal_data` lists the tables that are affected.
    """
    _revoke_grants(call, identity_id)
    removed, location = 0, call.context.settings.clips_location
    # Without an owner there are no videos, but the other tables may still have rows.
    for spelling, owner in product(call.jobs.stored_ids(identity_id), owners or {""}):
        remove_all(location, *call.jobs.of_identity(spelling, owner))  # The rows say where the files are.
        purged = call.jobs.purge_identity(spelling, owner)
        remove_all(location, *purged)  # Videos may have finished in between.
        removed += len(purged)
    return removed


def _revoke_grants(call: Call, identity_id: str) -> None:
    """Revoke every tenant's permission to use the identity.

    This goes through the tenant store, so that each revocation is written to the audit log and clears the key cache.
    """
    tenants = call.context.parts.tenants
    for tenant in tenants.list():
        if ids.known_as(identity_id, tenant.grants) in tenant.grants:
            with suppress(TenantError):  # The tenant was removed in the meantime.
                tenants.revoke(tenant.name, identity_id)
