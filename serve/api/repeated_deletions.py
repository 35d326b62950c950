"""Recognises a `DELETE /v1/identities/{id}` that repeats an earlier one, even if no row names the person any more.

A receipt is a hash of the tenant and of the id that it sent. It is stored with the person's
other hashes, which outlive a deletion. The functions return people as their `blocks.id_hash`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated

from fastapi import Header

from magicid.people import blocks
from magicid.runs import deletions
from serve.api.call import Call
from serve.deletion.people import Removed, Status, receipt, receipts_of

IdempotencyKey = Annotated[
    str | None,
    Header(
        description="A unique value that makes the request safe to repeat. A repeated request with the same key never "
        "deletes another person who has taken the same `id` since."
    ),
]


def remember_key(call: Call, requested_id: str, key: str | None, people: set[str]) -> None:
    """Record the people to whom the request with this idempotency key refers, if it has a key."""
    if key:
        call.context.parts.enrolments.hashes.add_to_holders(people, receipt(call.tenant.name, requested_id, key))


def by_key(call: Call, requested_id: str, key: str | None) -> set[str]:
    """Return the people whose deletion the caller has requested with this id and idempotency key."""
    if not key:
        return set()
    return call.context.parts.enrolments.hashes.holders([receipt(call.tenant.name, requested_id, key)])


def by_id(call: Call, requested_id: str) -> set[str]:
    """Return the people with this id about whose deletion the caller may ask. The requested id is only hashed.

    An admin may ask about every pending deletion. Raises StorageError.
    """
    deleter = call.context.parts.deleter
    own_receipt = receipt(call.tenant.name, requested_id)
    requests = deleter.requests.unfinished()
    people = {blocks.id_hash(request.identity_id) for request in requests if own_receipt in receipts_of(request)}
    people |= call.context.parts.enrolments.hashes.holders([own_receipt])
    if call.tenant.admin:
        pending = [*(request.identity_id for request in requests), *deletions.pending(deleter.run)]
        people |= {blocks.id_hash(requested_id)} & {*map(blocks.id_hash, pending)}
    return people


def resume(call: Call, people: set[str], removed: Removed) -> Status:
    """Continue these people's deletions, add the results to `removed`, and return the status. Raises StorageError.

    A manifest's id can pass to another tenant's person. Their deletion is left out, although the old receipt matches.
    """
    deleter = call.context.parts.deleter
    of_others, statuses = set(), set()
    for request in deleter.requests.unfinished():
        person = blocks.id_hash(request.identity_id)
        if not _may_follow(call, request.tenant, request.owners):
            of_others.add(person)
        elif person in people:
            statuses.add(deleter.carry_out(request, removed, is_resumed=True))
    own = people - of_others
    pending = [
        name for name in deletions.pending(deleter.run) if blocks.id_hash(name) in own and _may_follow_last(call, name)
    ]
    for identity_id in pending:
        deleter.sweep(identity_id, removed)
    return "pending" if "pending" in statuses else deleter.status_in_run(*pending)


def _may_follow(call: Call, sender: str | None, owners: Collection[str]) -> bool:
    """Return whether the caller may continue a deletion and learn its results."""
    return call.tenant.admin or call.tenant.name in (sender, *owners)


def _may_follow_last(call: Call, identity_id: str) -> bool:
    """Apply `_may_follow` to the last deletion of this id in the audit log. Return True if there is none."""
    log = call.context.parts.deleter.audit.read(subject=identity_id)
    last = next((entry for entry in reversed(log) if entry.action == "identity.delete"), None)
    return last is None or _may_follow(call, last.tenant, last.detail.get("owners", []))
