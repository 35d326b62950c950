"""Add the table of each tenant's daily usage."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0004"
down_revision = "0003"


def upgrade() -> None:
    op.create_table(
        "usage",
        sa.Column("tenant", sa.String, primary_key=True),
        sa.Column("day", sa.Date, primary_key=True),
        sa.Column("videos", sa.Integer, nullable=False),
        sa.Column("gpu_seconds", sa.Double, nullable=False),
    )
