"""Audits and counts the rejections by moderation. The blocked content itself is never stored."""

from __future__ import annotations

from typing import Literal

from serve.database import Database
from serve.records import usage
from serve.records.audit import SIGNED_ON_USER, AuditLog

Stage = Literal["prompt", "class_word", "caption", "photo", "clip"]


class RejectionLog:
    """Writes each rejection to the audit log and to its tenant's usage, in one transaction."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._audit = AuditLog(database)

    def record(
        self,
        stage: Stage,
        category: str,
        *,
        tenant: str,
        request_id: str,
        subject: str,
        user: str | None = None,
        signed_on_user: str | None = None,
    ) -> None:
        """Record one rejection.

        Args:
            subject: The video's id for a clip, and otherwise the identity's id, or the base model's name without one.
            user: The `user` of the video request, if it has one.
            signed_on_user: The user whom a sign-on proxy named. For a video's clip, the video's first entry has it.
        """
        if stage == "clip" and signed_on_user is None:
            entries = [entry for entry in self._audit.read(subject=subject, limit=1) if entry.request_id == request_id]
            signed_on_user = entries[0].detail.get(SIGNED_ON_USER) if entries else None
        detail = {"stage": stage, "category": category} | ({"user": user} if user else {})
        with self._database.session() as connection:
            self._audit.write(
                "moderation.reject",
                subject=subject,
                tenant=tenant,
                request_id=request_id,
                signed_on_user=signed_on_user,
                detail=detail,
                connection=connection,
            )
            usage.add(connection, tenant, self._database.clock(), moderation_blocked=1)
