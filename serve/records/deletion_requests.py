"""Stores each accepted `DELETE /v1/identities/{id}` until it is carried out, so that any process can resume it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace

import sqlalchemy as sa

from serve.database import Database, dialect_insert
from serve.tables import deletion_requests


@dataclass(frozen=True)
class DeletionRequest:
    """A request to delete a person.

    Attributes:
        name: The owners' id for the person.
        owners: The tenants that own the person. The records that name them are removed during the deletion.
        tenant: The tenant that sent the request.
        request_id: The id of the HTTP request, for the audit log.
        requested_at: The time of the request in Unix seconds.
    """

    identity_id: str
    name: str
    owners: list[str]
    tenant: str
    request_id: str
    requested_at: float


class DeletionRequestStore:
    """Adds, lists and removes deletion requests. There is at most one for each person."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def add(self, request: DeletionRequest) -> DeletionRequest:
        """Store a request, and return it with the owners that an earlier request for the person has recorded too."""
        earlier = [each.owners for each in self.unfinished() if each.identity_id == request.identity_id]
        request = replace(request, owners=sorted(set(request.owners).union(*earlier)))
        values = asdict(request)
        with self._database.session() as connection:
            statement = dialect_insert(connection, deletion_requests).values(values)
            connection.execute(statement.on_conflict_do_update(index_elements=["identity_id"], set_=values))
        return request

    def unfinished(self) -> list[DeletionRequest]:
        """Return the stored requests, oldest first."""
        query = sa.select(deletion_requests).order_by(deletion_requests.c.requested_at)
        with self._database.reading() as connection:
            return [DeletionRequest(**row) for row in connection.execute(query).mappings()]

    def remove(self, identity_id: str, on_removal: Callable[[sa.Connection], None]) -> None:
        """Remove the request for a person whose videos and other rows are gone.

        Args:
            on_removal: Runs inside the transaction, unless another process has removed the request first.
        """
        statement = sa.delete(deletion_requests).where(deletion_requests.c.identity_id == identity_id)
        with self._database.session() as connection:
            if connection.execute(statement).rowcount:
                on_removal(connection)
