"""Stores the DELETE requests for people and photos that could not be authorised, because the run was unreadable.

This concerns people who were trained from the operator's table (the manifest), and not enrolled over HTTP. A take-down
is the stored record that stops all use of a deleted item.

Only the run knows who owns such a person, so any key's request is stored. It affects only the adapters for whose owner
its sender acts. The deletion service later turns it into an ordinary take-down, or drops it.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass

import sqlalchemy as sa

from magicid.people.privacy.blocks import id_hash
from magicid.utils import ids
from serve.database import Database, dialect_insert
from serve.records.deletion.sender import Sender
from serve.tables import deferred_take_downs


@dataclass(frozen=True)
class Deferred:
    """A DELETE whose person has not been looked up yet.

    Attributes:
        identity_id: The requested id. It may name no one, and never becomes part of a path.
        photo: The photo's name or SHA-256, or "" if the request deletes the person.
        receipt: The `deletion_requests.receipt` for the request's idempotency key, if it has one.
    """

    sender: Sender
    identity_id: str
    photo: str = ""
    cascade: bool = False
    receipt: str | None = None


class DeferredStore:
    """Adds, finds and removes deferred take-downs. A request and its repetitions share one row."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def add(self, deferred: Deferred) -> None:
        """Store and audit a request. The log gets only a hash, because the id may be a tenant's name for a customer."""
        sender = deferred.sender
        values = _key(deferred) | asdict(sender) | {"receipt": deferred.receipt}
        with self._database.session() as connection:
            insert = dialect_insert(connection, deferred_take_downs).values(values).on_conflict_do_nothing()
            if connection.execute(insert.returning(deferred_take_downs.c.tenant)).first():
                sender.audit(self._database, "take_down.defer", id_hash(deferred.identity_id), connection)

    def find(self, identity_id: str | None = None) -> list[Deferred]:
        """Return the requests for one id, or all requests."""
        query = sa.select(deferred_take_downs).order_by(*deferred_take_downs.primary_key)
        if identity_id is not None:
            query = query.filter_by(identity_id=ids.key(identity_id))
        with self._database.reading() as connection:
            rows = connection.execute(query).all()
        return [
            Deferred(
                Sender(row.tenant, row.admin, row.request_id, row.signed_on_user),
                row.identity_id,
                row.photo,
                row.cascade,
                row.receipt,
            )
            for row in rows
        ]

    def remove(self, deferred: Deferred) -> None:
        """Forget a request, if it is stored."""
        with self._database.session() as connection:
            connection.execute(sa.delete(deferred_take_downs).filter_by(**_key(deferred)))


def _key(deferred: Deferred) -> dict[str, object]:
    return {
        "identity_id": ids.key(deferred.identity_id),
        "photo": deferred.photo,
        "cascade": deferred.cascade,
        "tenant": deferred.sender.tenant,
    }
