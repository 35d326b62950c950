"""Add the GPU time that was charged for deleted people."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0014"
down_revision = "0013"


def upgrade() -> None:
    op.create_table(
        "final_charges",
        sa.Column("id_hash", sa.String, primary_key=True),
        sa.Column("tenant", sa.String, nullable=False),
        sa.Column("charged_seconds", sa.Double, nullable=False),
    )
