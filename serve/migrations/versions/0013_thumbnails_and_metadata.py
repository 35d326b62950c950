"""Add the thumbnails of photos, the progress of trainings, the `metadata` of videos and rejected video requests."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0013"
down_revision = "0012"


def upgrade() -> None:
    op.add_column("enrolment_photos", sa.Column("thumbnail", sa.LargeBinary))
    op.add_column("enrolments", sa.Column("queued_at", sa.Double))
    op.add_column("enrolments", sa.Column("step", sa.Integer, nullable=False, server_default="0"))
    op.add_column("enrolments", sa.Column("steps", sa.Integer, nullable=False, server_default="0"))
    op.add_column("enrolments", sa.Column("hpo_round", sa.Integer, nullable=False, server_default="1"))
    op.add_column("enrolments", sa.Column("expected_finish", sa.Double))
    op.add_column("jobs", sa.Column("client_metadata", sa.JSON(none_as_null=True)))
    # A replica of an earlier version would omit the metadata from the webhook. It does not write `metadata_fence`, so
    # the check constraint rejects its claim, as in migration 0005.
    op.execute(
        "alter table jobs add column metadata_fence integer constraint metadata_read"
        " check (metadata_fence is null or status <> 'in_progress' or metadata_fence = fence)"
    )
    op.create_table(
        "rejected_attempts",
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("tenant", sa.String, sa.ForeignKey("tenants.name", ondelete="CASCADE"), nullable=False),
        sa.Column("body_sha256", sa.String, nullable=False),
        sa.Column("retry_count", sa.Integer, nullable=False),
        sa.Column("expires_at", sa.Double, nullable=False),
        sa.Index("rejected_attempts_of_request", "tenant", "body_sha256"),
    )
