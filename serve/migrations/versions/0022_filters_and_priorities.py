"""Add the priority of a video, and the indexes for filtered lists of videos."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0022"
down_revision = "0021"


def upgrade() -> None:
    connection = op.get_bind()
    order = ["tenant", "created_at", "id"]
    has_further = sa.text("further is not null")
    if "priority" in {column["name"] for column in sa.inspect(connection).get_columns("jobs")}:
        return  # Only the revision was reset.
    op.add_column("jobs", sa.Column("priority", sa.Integer, nullable=False, server_default="0"))
    for name in ("status", "identity_id", "end_user"):
        op.create_index(f"jobs_by_{name}", "jobs", [name, *order])
    op.create_index("jobs_with_further", "jobs", ["id"], sqlite_where=has_further, postgresql_where=has_further)
    if connection.dialect.name == "postgresql":
        op.create_index("jobs_by_metadata", "jobs", [sa.text("(client_metadata::jsonb)")], postgresql_using="gin")
