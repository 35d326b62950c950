"""Add what a video contains, and the hash of its request. `serve.records.lineages` reconstructs earlier chains."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0019"
down_revision = "0018"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("lineage", sa.JSON(none_as_null=True)))
    op.add_column("jobs", sa.Column("body_sha256", sa.String))
