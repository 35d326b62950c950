"""Keeps a tenant from evading the operator's block or withdrawal by creating the same person again.

The operator can ban (block) a person, or withdraw their consent. The database keeps hashes of a person's id, photo
files and withdrawn consent references even after their deletion, and new requests are compared with these. A consent
reference names the evidence of consent, such as a form number.
"""

from __future__ import annotations

from magicid import storage
from magicid.people.privacy import blocks
from serve.api.call import Call
from serve.enrolment import blocked_copies
from serve.records.enrolment_rows import Enrolment, IdentityBlocked, NotConsented


def check_new_identity(call: Call, name: str, reference: str) -> None:
    """Check the id and the consent reference of an identity that the caller wants to create.

    Raises:
        IdentityBlocked: The tenant has had this id for a person who is blocked.
        NotConsented: The operator withdrew the consent with this reference, and the person was then deleted.
    """
    if _is_blocked(call, blocks.name_hash(call.tenant.name, name)):
        raise IdentityBlocked("the operator has blocked the person with this id")
    check_reference(call, name, reference)


def check_reference(call: Call, name: str, reference: str, identity_id: str = "") -> None:
    """Raise NotConsented if the operator withdrew this reference of an earlier identity that had the same `name`.

    The consent record of the current identity, `identity_id`, decides about its own references.
    """
    holders = call.context.parts.enrolments.hashes.holders([blocks.reference_hash(call.tenant.name, name, reference)])
    if holders - {blocks.id_hash(identity_id)} and not call.tenant.admin:
        problem = "the operator withdrew the consent with this reference before the identity was deleted"
        raise NotConsented(problem, "if the person consents again, send a reference to the new evidence")


def check_upload(call: Call, tenant: str, data: bytes) -> None:
    """Raise IdentityBlocked if the tenant has had this file for a blocked person."""
    if _is_blocked(call, blocks.photo_hash(tenant, storage.sha256_bytes(data))):
        raise IdentityBlocked("the operator has blocked a person with the same photo")


def check_training(call: Call, enrolment: Enrolment) -> None:
    """Raise IdentityBlocked if a person with the same id or photo file was blocked after this one was enrolled."""
    parts = call.context.parts
    photos = parts.photos.of(enrolment.identity_id)
    if blocked_copies.is_blocked_copy(parts.enrolments, call.context.settings.adapters, enrolment, photos):
        raise IdentityBlocked("the operator has blocked a person with the same id or photo")


def _is_blocked(call: Call, value: str) -> bool:
    return blocked_copies.matches_block(call.context.parts.enrolments, call.context.settings.adapters, [value])
