"""Remembers how much GPU time was charged for each deleted person, so that the rest is charged exactly once.

The training job may report a person's final total after their database row (`Enrolment`) is gone. The tenant and the
amount charged so far are therefore kept under a hash of the person's id.
"""

from __future__ import annotations

import sqlalchemy as sa

from magicid.people.privacy import blocks
from serve.records import usage
from serve.records.enrolment_rows import Enrolment
from serve.tables import final_charges


def record_charged_seconds(connection: sa.Connection, enrolment: Enrolment) -> None:
    """Copy the charged time of an enrolment that the caller has locked, unless an earlier call did."""
    id_hash = blocks.id_hash(enrolment.identity_id)
    if connection.execute(sa.select(final_charges).where(final_charges.c.id_hash == id_hash)).first() is None:
        values = {"id_hash": id_hash, "tenant": enrolment.tenant, "charged_seconds": enrolment.charged_seconds}
        connection.execute(sa.insert(final_charges).values(values))


def charge(connection: sa.Connection, id_hash: str, device_seconds: float, now: float) -> None:
    """Add the uncharged part of a deleted person's total to their tenant's usage, in the caller's transaction.

    Nothing is charged for a person whom the database does not know, as after a restore.
    """
    is_person = final_charges.c.id_hash == id_hash
    row = connection.execute(sa.select(final_charges).where(is_person).with_for_update()).first()
    if row and device_seconds > row.charged_seconds:
        usage.add(connection, row.tenant, now, training_seconds=device_seconds - row.charged_seconds)
        connection.execute(sa.update(final_charges).where(is_person).values(charged_seconds=device_seconds))
