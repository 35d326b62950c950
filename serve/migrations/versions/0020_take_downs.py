"""Add the take-downs, the queue of files to remove, and an index that finds the newest completed videos."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0020"
down_revision = "0019"


def upgrade() -> None:
    # Loading an earlier `pg_dump` file resets the revision, but leaves the tables that the file does not have.
    op.create_table(
        "take_downs",
        sa.Column("item", sa.String, primary_key=True),
        sa.Column("request_id", sa.String, primary_key=True),
        sa.Column("tenant", sa.String, nullable=False),
        sa.Column("cascade", sa.Boolean, nullable=False),
        sa.Column("at", sa.Double, nullable=False),
        sa.Column("holder", sa.String),
        sa.Column("photo_sha256", sa.String),
        sa.Column("label", sa.String),
        sa.Column("in_run", sa.Boolean, nullable=False),
        if_not_exists=True,
    )
    op.create_table(
        "removals",
        sa.Column("id", sa.String, primary_key=True),
        sa.Column("in_run", sa.Boolean, nullable=False),
        sa.Column("uris", sa.JSON, nullable=False),
        sa.Column("causes", sa.String, nullable=False),
        sa.Column("attempted_at", sa.Double, nullable=False),
        if_not_exists=True,
    )
    op.create_index("take_downs_by_label", "take_downs", ["label"], if_not_exists=True)
    op.create_index("take_downs_in_run", "take_downs", ["in_run"], if_not_exists=True)
    op.create_index("removals_by_attempt", "removals", ["attempted_at"], if_not_exists=True)
    op.create_index("jobs_recently_ended", "jobs", ["status", "completed_at"], if_not_exists=True)
