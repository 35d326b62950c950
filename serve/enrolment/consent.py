"""Copies an enrolled person's consent and block from the run, where operators change them, to the database.

A block is the operator's ban on a person. The run directory stores blocks and consent as numbered events, of which
`Refusals` is a snapshot. The person's database row (`Enrolment`) keeps the numbers of the last events that were copied.
An event's `reference` names the evidence, such as a consent form.
"""

from __future__ import annotations

from magicid.people.lists.consent import GRANTED, WITHDRAWN
from magicid.people.privacy import blocks
from magicid.people.privacy.consent import actor_of_key
from magicid.people.privacy.permission import Refusals
from serve.records.enrolment_rows import Enrolment
from serve.records.enrolments import DELETED, EnrolmentStore


def sync_from_run(store: EnrolmentStore, enrolment: Enrolment, refusals: Refusals) -> Enrolment:
    """Store the person's deletion, block or newer consent event from `refusals`, and return the updated enrolment."""
    identity_id = enrolment.identity_id
    event = refusals.latest_event(identity_id)
    tenant = actor_of_key(enrolment.tenant, admin=False)
    if event and event.status == WITHDRAWN and event.actor != tenant and enrolment.consent_status == GRANTED:
        # `magicid identities delete` removes the references from the run, so this may be the last copy.
        store.hashes.add(identity_id, [blocks.reference_hash(enrolment.tenant, enrolment.name, enrolment.consent)])
    if refusals.is_deleted(identity_id):
        return enrolment if enrolment.error_code == DELETED else store.mark_deleted(identity_id)
    if (block_sequence := refusals.block_sequence(identity_id)) > enrolment.block_sequence:
        enrolment = store.copy_block(identity_id, block_sequence)
    if event is None or event.sequence <= enrolment.consent_sequence:
        return enrolment
    return store.copy_consent(identity_id, event.sequence, granted=not event.denies, reference=event.reference)
