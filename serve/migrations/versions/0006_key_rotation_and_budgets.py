"""Add grace periods for rotated keys, and monthly GPU budgets."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0006"
down_revision = "0005"


def upgrade() -> None:
    op.add_column("tenants", sa.Column("gpu_seconds_per_month", sa.Double))
    op.create_table(
        "former_keys",
        sa.Column("key_hash", sa.LargeBinary, primary_key=True),
        sa.Column("key_prefix", sa.String, nullable=False, index=True),
        sa.Column("key_salt", sa.LargeBinary, nullable=False),
        sa.Column("tenant", sa.String, sa.ForeignKey("tenants.name", ondelete="CASCADE"), nullable=False, index=True),
        sa.Column("ends_at", sa.Double, nullable=False),
    )
