"""Add the record of each replica's GPU, so that a failed video is repeated on another."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0023"
down_revision = "0022"


def upgrade() -> None:
    op.create_table(
        "replica_gpus",
        sa.Column("name", sa.String, primary_key=True),
        sa.Column("seen_at", sa.Double, nullable=False),
        sa.Column("is_running", sa.Boolean, nullable=False),
        sa.Column("is_proven", sa.Boolean, nullable=False),
        sa.Column("failures", sa.JSON, nullable=False),
        sa.Column("quarantines", sa.Integer, nullable=False),
        sa.Column("quarantined_until", sa.Double, nullable=False),
        if_not_exists=True,
    )
