"""Stores the marks by which a recreated identity is recognised. `magicid.people.blocks` defines them."""

from __future__ import annotations

from collections.abc import Collection

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql, sqlite

from magicid.people.blocks import id_hash
from serve.database import Database, marks


def add(connection: sa.Connection, identity_id: str, new_marks: Collection[str]) -> None:
    """Record that an identity has these marks, in the caller's transaction."""
    insert = postgresql.insert if connection.dialect.name == "postgresql" else sqlite.insert
    if rows := [{"mark": mark, "id_hash": id_hash(identity_id)} for mark in sorted(new_marks)]:
        connection.execute(insert(marks).on_conflict_do_nothing(), rows)


class MarkStore:
    """Adds and looks up marks outside any other transaction."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def add(self, identity_id: str, new_marks: Collection[str]) -> None:
        """Record that an identity has these marks."""
        with self._database.session() as connection:
            add(connection, identity_id, new_marks)

    def holders(self, wanted: Collection[str]) -> set[str]:
        """Return the `id_hash` of every identity, deleted or not, that has had one of these marks."""
        with self._database.reading() as connection:
            return set(connection.execute(sa.select(marks.c.id_hash).where(marks.c.mark.in_(wanted))).scalars())
