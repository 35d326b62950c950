"""Copies the blocks that were set or lifted by command to the audit log, because a command writes only to the run."""

from __future__ import annotations

import sqlalchemy as sa

from magicid.people.privacy import blocks, consent
from magicid.utils import ids
from serve.database import Database
from serve.records.audit import AuditLog
from serve.tables import audit

_BLOCK = "identity.block"
_UNBLOCK = "identity.unblock"


class BlockAudit:
    """Gives each of the operator's block events in a run one audit entry, even if several processes do this at once."""

    def __init__(self, database: Database, run: str) -> None:
        self._database = database
        self._run = run
        self._copied: dict[str, int] = {}  # The last sequence number that was handled, by id hash.

    def copy_new_events(self) -> None:
        """Write the missing entries. Raises StorageError or a SQLAlchemy error, after which the next call continues.

        The run does not store the id of a deleted person, so the subject of their entry is the id's hash.
        """
        events = blocks.events_after(self._run, self._copied)
        if not events:
            return
        with self._database.session() as connection:
            self._database.exclusively(connection, "audit blocks")
            logged = connection.scalars(sa.select(audit.c.detail).where(audit.c.action.in_((_BLOCK, _UNBLOCK)))).all()
            for (person, sequence), event in events.items():
                detail = {"id_hash": person, "sequence": sequence, "recorded_at": event.recorded_at}
                if event.actor == consent.OPERATOR and detail not in logged:  # The API audits its own requests.
                    action = _BLOCK if blocks.is_block(sequence) else _UNBLOCK
                    subject = ids.key(event.identity_id or person)
                    AuditLog(self._database).write(action, subject=subject, detail=detail, connection=connection)
        self._copied.update(events.keys())
