"""Identifies the caller who deletes (takes down) a person, photo or video, or who allows a deleted photo again.

A tenant has authority only over its own items and deletions, whereas an admin has it over those of all tenants.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import sqlalchemy as sa

from serve.database import Database
from serve.records.audit import AuditLog


class AdminsTakeDown(Exception):
    """An admin has taken the photo down, so its owner cannot allow it again."""


@dataclass(frozen=True)
class Sender:
    """The tenant that sent a request, whether its key was an admin's, the request's id and its signed-on user."""

    tenant: str
    admin: bool
    request_id: str
    signed_on_user: str | None = None

    def acts_for(self, *tenants: str | None) -> bool:
        """Return whether the sender has authority over the items and the take-downs of one of these tenants."""
        return self.admin or self.tenant in tenants

    def audit(self, database: Database, action: str, subject: str, connection: sa.Connection, **detail: Any) -> None:
        """Write an audit entry for this request, in the caller's transaction."""
        request = {"tenant": self.tenant, "request_id": self.request_id, "signed_on_user": self.signed_on_user}
        AuditLog(database).write(action, subject=subject, detail=detail, connection=connection, **request)
