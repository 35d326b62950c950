"""Store each tenant's own webhook secrets."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0025"
down_revision = "0024"


def upgrade() -> None:
    op.create_table(
        "webhook_secrets",
        sa.Column("id", sa.String, primary_key=True),
        sa.Column("tenant", sa.String, sa.ForeignKey("tenants.name", ondelete="CASCADE"), nullable=False, index=True),
        sa.Column("secret", sa.LargeBinary),
        sa.Column("ends_at", sa.Double),
    )
