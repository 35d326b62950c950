"""Keeps a tenant from evading the operator's block or withdrawal by creating the same person again."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from magicid.people import blocks, consent, same_photos
from magicid.runs.directory import Run
from serve.api.call import Call
from serve.records.enrolment_rows import IdentityBlocked, NotConsented


def check_new_identity(call: Call, name: str, reference: str) -> None:
    """Check the id and the consent reference of an identity that the caller wants to create.

    Raises:
        IdentityBlocked: The tenant has had this id for a person who is blocked.
        NotConsented: The operator withdrew the consent with this reference, and the person was then deleted.
    """
    tenant = call.tenant
    if _is_blocked(call, [blocks.name_hash(tenant.name, name)]):
        raise IdentityBlocked("the operator has blocked the person with this id")
    revoked = call.context.parts.enrolments.hashes.holders([blocks.reference_hash(tenant.name, name, reference)])
    if revoked and not tenant.admin:
        problem = "the operator withdrew the consent with this reference before the identity was deleted"
        raise NotConsented(problem, "if the person consents again, send a reference to the new evidence")


def check_photos(call: Call, tenant: str, hashes: Iterable[str]) -> None:
    """Raise IdentityBlocked if the tenant has had a file with one of these SHA-256 hashes for a blocked person."""
    if _is_blocked(call, [blocks.photo_hash(tenant, sha256) for sha256 in hashes]):
        raise IdentityBlocked("the operator has blocked a person with the same photo")


def store_hashes(call: Call, identity_id: str, name: str, owners: Collection[str]) -> None:
    """Record the hashes of a person who is about to be deleted. `name` is their owners' id for them."""
    run = call.context.settings.adapters
    photos = same_photos.photos_of(Run(run), identity_id)
    references = consent.revoked_references(run, identity_id)
    hashes = {blocks.name_hash(owner, name) for owner in owners}
    hashes |= {blocks.photo_hash(owner, photo) for owner in owners for photo in photos}
    hashes |= {blocks.reference_hash(owner, name, reference) for owner in owners for reference in references}
    call.context.parts.enrolments.hashes.add(identity_id, hashes)


def _is_blocked(call: Call, hashes: Collection[str]) -> bool:
    holders = call.context.parts.enrolments.hashes.holders(hashes)
    return blocks.matches_block(call.context.settings.adapters, hashes, holders)
