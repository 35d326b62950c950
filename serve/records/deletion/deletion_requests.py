"""Stores each accepted `DELETE /v1/identities/{id}` until it is carried out, so that any process can resume it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

import sqlalchemy as sa

from magicid import storage
from magicid.utils import ids
from serve.database import Database, dialect_insert
from serve.records.deletion.sender import Sender
from serve.tables import deletion_requests

_NOTHING_REMOVED: dict[str, Any] = {"adapters": [], "files": 0, "videos": 0}


@dataclass(frozen=True)
class DeletionRequest:
    """A request to delete a person.

    Attributes:
        name: The owners' id for the person.
        owners: The tenants that own the person. The records that name them are removed during the deletion.
        tenant: The tenant that sent the request.
        request_id: The id of the HTTP request, for the audit log.
        requested_at: The time of the request in Unix seconds.
        signed_on_user: The user whom a sign-on proxy named, for the audit log.
    """

    identity_id: str
    name: str
    owners: list[str]
    tenant: str
    request_id: str
    requested_at: float
    signed_on_user: str | None = None

    @property
    def sender(self) -> Sender:
        """The request's sender. Only an admin can have deleted another tenant's person."""
        return Sender(self.tenant, self.tenant not in self.owners, self.request_id, self.signed_on_user)

    def receipts(self) -> set[str]:
        """Return the receipts of the sender and of the owners, for the identity id and for the owners' id."""
        by_name = {receipt(owner, self.name) for owner in self.owners}
        return by_name | {receipt(tenant, self.identity_id) for tenant in (*self.owners, self.tenant)}


def receipt(tenant: str, name: str, *idempotency_key: str) -> str:
    """Return the hash under which a tenant can ask about a deletion, when no row names the person any more."""
    return storage.sha256_json([tenant, "deletion", ids.key(name), *idempotency_key])


class DeletionRequestStore:
    """Adds, lists and completes deletion requests. There is at most one for each person."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def add(self, request: DeletionRequest) -> DeletionRequest:
        """Store and audit a request. Return it with the owners that an earlier request for the person has recorded."""
        earlier = [each.owners for each in self.unfinished() if each.identity_id == request.identity_id]
        request = replace(request, owners=sorted(set(request.owners).union(*earlier)))
        values = asdict(request)
        with self._database.session() as connection:
            statement = dialect_insert(connection, deletion_requests).values(values)
            connection.execute(statement.on_conflict_do_update(index_elements=["identity_id"], set_=values))
            if not earlier:
                request.sender.audit(self._database, "identity.take_down", request.identity_id, connection)
        return request

    def has(self, identity_id: str) -> bool:
        """Return whether a request for this person is stored."""
        is_stored = sa.exists().where(deletion_requests.c.identity_id == identity_id)
        with self._database.reading() as connection:
            return bool(connection.scalar(sa.select(is_stored)))

    def unfinished(self) -> list[DeletionRequest]:
        """Return the stored requests, oldest first."""
        columns = [deletion_requests.c[field.name] for field in fields(DeletionRequest)]
        query = sa.select(*columns).order_by(deletion_requests.c.requested_at)
        with self._database.reading() as connection:
            return [DeletionRequest(**row) for row in connection.execute(query).mappings()]

    def add_removed(self, identity_id: str, *, adapters: Sequence[str] = (), files: int = 0, videos: int = 0) -> None:
        """Add adapter versions and numbers of files and videos to the totals of a person's request, if there is one."""
        added = {"adapters": list(adapters), "files": files, "videos": videos}
        update = sa.update(deletion_requests).where(deletion_requests.c.identity_id == identity_id)
        with self._database.session() as connection:
            totals = _locked_totals(connection, identity_id)
            connection.execute(update.values(removed={name: totals[name] + value for name, value in added.items()}))

    def complete(self, request: DeletionRequest, **detail: Any) -> None:
        """Replace a request with an audit entry of its totals and of `detail`, unless another process was faster."""
        identity_id = request.identity_id
        statement = sa.delete(deletion_requests).where(deletion_requests.c.identity_id == identity_id)
        with self._database.session() as connection:
            detail = {"owners": request.owners, **detail, **_locked_totals(connection, identity_id)}
            if connection.execute(statement).rowcount:
                request.sender.audit(self._database, "identity.delete", identity_id, connection, **detail)


def _locked_totals(connection: sa.Connection, identity_id: str) -> dict[str, Any]:
    query = sa.select(deletion_requests.c.removed).where(deletion_requests.c.identity_id == identity_id)
    return connection.scalar(query.with_for_update()) or _NOTHING_REMOVED
