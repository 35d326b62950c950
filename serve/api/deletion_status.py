"""Lets a client repeat a `DELETE` that was not complete, although no row of the database names the person any more.

A receipt is a hash of the tenant and of an id by which the tenant knew the person. It is stored with the person's other
hashes, which outlive a deletion.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

from magicid import ids, storage
from magicid.people import blocks
from magicid.runs import deletions
from magicid.runs.directory import Run
from serve.api.call import Call

Status = Literal["pending", "complete"]


def store_receipts(call: Call, identity_id: str, name: str, owners: Collection[str]) -> None:
    """Let the caller and the owners ask about a person's deletion, by their identity id or by their owner's `name`."""
    receipts = {_receipt(owner, name) for owner in owners}
    receipts |= {_receipt(tenant, identity_id) for tenant in (*owners, call.tenant.name)}
    call.context.parts.enrolments.hashes.add(identity_id, receipts)


def pending_for(call: Call, requested_id: str) -> list[str] | None:
    """Return the identity ids of the pending deletions that the caller means, or None if it knows of no deletion.

    An admin knows of every pending deletion. The requested id is only hashed. Raises StorageError.
    """
    known = call.context.parts.enrolments.hashes.holders([_receipt(call.tenant.name, requested_id)])
    visible = known | ({blocks.id_hash(requested_id)} if call.tenant.admin else set())
    if not visible:
        return None
    pending = [
        name for name in deletions.pending(Run(call.context.settings.adapters)) if blocks.id_hash(name) in visible
    ]
    return pending if pending or known else None


def of(call: Call, *identity_ids: str) -> Status:
    """Return whether any of these people's deletions is still pending. Raises StorageError."""
    run = Run(call.context.settings.adapters)
    return "pending" if any(deletions.is_pending(run, name) for name in identity_ids) else "complete"


def _receipt(tenant: str, name: str) -> str:
    return storage.sha256_json([tenant, "deletion", ids.key(name)])
