"""Adds webhook events to the `outbox` table, from which `serve.webhooks` sends them."""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping
from typing import Any

import sqlalchemy as sa

from serve.tables import outbox


def enqueue(connection: sa.Connection, url: str, subject: str, kind: str, data: Mapping[str, Any], at: float) -> None:
    """Queue an event in the caller's transaction, so that it is committed together with the change that it announces.

    Args:
        subject: The id of the video or the identity. Its events are removed when it is deleted.
        kind: The event's type, such as `video.completed`.
        at: The time of the event, in Unix seconds.
    """
    event_id = f"evt_{secrets.token_hex(16)}"
    event = {"id": event_id, "object": "event", "type": kind, "created_at": int(at), "data": data}
    message = {"id": event_id, "job_id": subject, "url": url, "body": json.dumps(event), "attempts": 0, "due_at": at}
    connection.execute(sa.insert(outbox).values(message))
