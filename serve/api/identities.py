"""The routes of models and identities: what a key may use, and the removal of a person."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from time import sleep
from typing import Annotated

from fastapi import APIRouter, Path

from magicid import adapters, ids
from magicid.errors import AdapterError
from magicid.operations.erasure import erase_person, pushed_to
from magicid.people import same_photos
from magicid.runs.directory import Run, identity_uri
from magicid.runs.tombstones import erased, tombstone
from serve.api.call import Authorized, Call
from serve.api.errors import ApiError
from serve.api.models import IdentityDeleted, ModelList
from serve.catalog import Model
from serve.clips import remove_all
from serve.records.tenants import TenantError, may_use

router = APIRouter(tags=["identities"])


@router.get("/v1/models")
def list_models(call: Authorized) -> ModelList:
    """The base model and the identities that this key may use, with versions and aliases."""
    return ModelList(data=_models(call))


@router.get("/v1/models/{model}")
def retrieve_model(call: Authorized, model: Annotated[str, Path(description="a name that `model` takes")]) -> Model:
    """One of them. A name with a version or an alias is answered as the identity's."""
    meant = call.context.parts.catalog.resolve(model, call.tenant, draw=1.0).identity_id
    return next(found for found in _models(call) if found.identity == meant)


@router.delete("/v1/identities/{identity_id}")
def delete_identity(
    call: Authorized, identity_id: Annotated[str, Path(description="`identity` of a model")]
) -> IdentityDeleted:
    """Remove a person: adapters, photos, embeddings, training files, and every video of them, whoever asked for it.

    For the identity's owner and for admins. What is in progress is stopped. Where no manifest of an adapter is
    whole, the owner is whom the run's record names; where that is missing too, only an admin may.
    """
    run = call.context.settings.adapters
    identity_id = ids.known_as(identity_id, adapters.list_folders(run))
    owners = _owners(call, identity_id)
    copies = pushed_to(run, identity_id)
    # Records first, so that nothing more is made of what is there; adapters last, for without them the identity is no
    # longer found and an interrupted removal could not be asked for again (only by an admin where no manifest is whole:
    # the run's record of the owner is gone by then). Then the records that came meanwhile: each process of the API
    # believes what it last saw of the adapters for a while, and takes in videos of them.
    _revoke(call, identity_id)
    videos = _purge(call, identity_id, owners)
    files = erase_person(run, identity_id)
    try:
        removed = adapters.delete(run, identity_id)
    except AdapterError:  # the same removal, asked for twice at once
        removed = []
    with ThreadPoolExecutor(1) as pool:  # a record of everybody is read meanwhile
        asked = pool.submit(same_photos.kept_with, Run(run), identity_id)
        sleep(call.context.parts.catalog.published.refresh_s)
        kept = asked.result()  # the audit log names whose photos are there under another id
    _revoke(call, identity_id)
    videos += _purge(call, identity_id, owners)
    counts = {"files": len(files), "videos": videos, **({"photos_kept_with": kept} if kept else {})}
    counts |= {"pushed_to": copies} if copies else {}
    call.note("identity.delete", identity_id, owners=sorted(owners), adapters=removed, **counts)
    return IdentityDeleted(
        id=identity_id,
        adapters=removed,
        files=len(files),
        videos=videos,
        photos_elsewhere=bool(kept),
        pushed_to=copies,
    )


def _models(call: Call) -> list[Model]:
    """What the key may use, and how often it came out as the person."""
    counts = {(each.identity_id, each.version): each for each in call.jobs.verified(call.scope)}
    models = call.context.parts.catalog.models(call.tenant)
    for model in models:
        if found := counts.get((model.identity or "", model.usual_version or "")):
            model.videos, model.verified = found.videos, found.verified
    return models


def _owners(call: Call, identity_id: str) -> set[str]:
    """To whom the identity's adapters belong, of this base model and of others.

    Raises:
        ApiError: 404 alike for an unknown identity and one that this key may not use; 403 for a guest.
    """
    run = call.context.settings.adapters
    unknown = ApiError(
        404,
        "identity_not_found",
        "no such identity, or this key may not use it: GET /v1/models lists those it may",
        param="identity_id",
    )
    if identity_id not in adapters.list_folders(run):  # looked up, never made part of a path before that
        # Whoever was deleted from the run first has videos here all the same.
        left = call.jobs.owners_of(identity_id) if tombstone(identity_id) in erased(run) else set()
        if left and (call.tenant.admin or left == {call.tenant.name}):
            return left
        raise unknown
    refs = adapters.list_versions(run, identity_id)
    published = {str(adapters.read_manifest(ref.location).get("owner") or "") for ref in refs}
    owners = published or _trained_for(run, identity_id)
    if call.tenant.admin:
        return owners or call.jobs.owners_of(identity_id)
    if owners == {call.tenant.name}:
        return owners
    if any(may_use(call.tenant, identity_id, owner) for owner in published):
        raise ApiError(403, "not_the_owner", "only the identity's owner or an admin may delete it", param="identity_id")
    raise unknown


def _trained_for(run: str, identity_id: str) -> set[str]:
    """Whose the identity is by the run's own record of it, where every manifest is damaged; empty: not known."""
    found = Run(run)
    return {found.identity(identity_id).owner} if found.has(identity_uri(identity_id)) else set()


def _revoke(call: Call, identity_id: str) -> None:
    """Take back who else might use the identity: whoever has the id next is somebody else."""
    tenants = call.context.parts.tenants
    for tenant in tenants.list():
        if ids.known_as(identity_id, tenant.grants) in tenant.grants:
            with suppress(TenantError):  # the tenant was removed meanwhile
                tenants.revoke(tenant.name, identity_id)


def _purge(call: Call, identity_id: str, owners: set[str]) -> int:
    """Remove the identity's videos and their records; returns how many there were."""
    removed, location = 0, call.context.settings.clips_location
    for owner in owners or {""}:  # also where no video is left: the counts are
        before = call.jobs.of_identity(identity_id, owner)
        remove_all(location, *before)  # while the records still say where they are
        purged = call.jobs.purge_identity(identity_id, owner)
        remove_all(location, *purged)  # those finished in between
        removed += len(purged)
    return removed
