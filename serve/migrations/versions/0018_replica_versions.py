"""Add the replica version that a job needs. `serve.records.replica_versions` explains both columns."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("replica_version", sa.Integer, nullable=False, server_default="0"))
    op.execute(
        "alter table jobs add column version_fence integer constraint version_read"
        " check (version_fence is null or status <> 'in_progress' or version_fence = fence)"
    )
