"""Add `jobs.takes`, the number of videos that the job's request created."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0002"
down_revision = "0001"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("takes", sa.Integer, nullable=False, server_default="1"))
