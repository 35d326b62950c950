"""Add face similarity scores, face verification counts, and support for several candidate clips per video."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0008"
down_revision = "0007"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("made", sa.JSON))
    # A replica of an earlier version would deliver the first candidate. It does not write `candidates_fence`, so the
    # check constraint rejects its claim, as in migration 0005.
    op.execute(
        "alter table jobs add column candidates_fence integer constraint candidates_read"
        " check (candidates_fence is null or status <> 'in_progress' or candidates_fence = fence)"
    )
    op.create_table(
        "verified",
        sa.Column("identity_id", sa.String, primary_key=True),
        sa.Column("version", sa.String, primary_key=True),
        sa.Column("tenant", sa.String, primary_key=True),
        sa.Column("videos", sa.Integer, nullable=False),
        sa.Column("verified", sa.Integer, nullable=False),
    )
