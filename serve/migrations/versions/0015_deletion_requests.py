"""Add the deletions that the endpoint has accepted and not yet carried out."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0015"
down_revision = "0014"


def upgrade() -> None:
    op.create_table(
        "deletion_requests",
        sa.Column("identity_id", sa.String, primary_key=True),
        sa.Column("name", sa.String, nullable=False),
        sa.Column("owners", sa.JSON, nullable=False),
        sa.Column("tenant", sa.String, nullable=False),
        sa.Column("request_id", sa.String, nullable=False),
        sa.Column("requested_at", sa.Double, nullable=False),
    )
