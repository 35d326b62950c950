"""Add the columns for videos with more than one adapter."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0005"
down_revision = "0004"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("further", sa.JSON))
    # A replica of an earlier version may still use this database, and would apply only the first adapter. It does not
    # write `further_fence`, so the check constraint rejects its claim. The statement is plain SQL because Alembic
    # cannot add a check constraint to a SQLite table.
    op.execute(
        "alter table jobs add column further_fence integer default 0 not null constraint further_adapters_read"
        " check (further is null or status <> 'in_progress' or further_fence = fence)"
    )
