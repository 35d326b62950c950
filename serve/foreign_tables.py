"""Recognises another program's tables that have the same names as magicid's, such as `jobs` or `alembic_version`."""

from __future__ import annotations

import re

import sqlalchemy as sa

from serve.tables import jobs, metadata, tenants

_VERSION = "alembic_version"
_REVISION = re.compile(r"\d{4}")


def find(connection: sa.Connection) -> list[str]:
    """Return the sorted names of the tables and views that magicid needs for itself, but did not create."""
    inspector = sa.inspect(connection)
    present = {name for name in (*metadata.tables, _VERSION) if inspector.has_table(name)}
    own = {name for name in present - {_VERSION} if _has_original_columns(inspector, metadata.tables[name])}
    if own.isdisjoint((jobs.name, tenants.name)):  # A small table, such as `secrets`, can match by chance.
        return sorted(present)
    if _VERSION in present:
        revisions = connection.scalars(sa.text(f"select version_num from {_VERSION}")).all()
        if all(map(_REVISION.fullmatch, revisions)):
            own.add(_VERSION)
    return sorted(present - own)


def _has_original_columns(inspector: sa.Inspector, table: sa.Table) -> bool:
    """Check the columns that every revision of a table has. Later columns are nullable or have a default."""
    required = {column.name for column in table.c if not column.nullable and column.server_default is None}
    return required <= {column["name"] for column in inspector.get_columns(table.name)}
