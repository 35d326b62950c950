"""Add the columns and tables for moderation, blocks, verification and the `user` of a video."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

from magicid.storage import sha256_bytes, sha256_json

revision = "0012"
down_revision = "0011"


def upgrade() -> None:
    # A replica of an earlier version would deliver a clip unchecked and unlabelled. It does not write
    # `safeguards_fence`, so the check constraint rejects its claim, as in migration 0005.
    op.execute(
        "alter table jobs add column safeguards_fence integer constraint safeguards_read"
        " check (safeguards_fence is null or status <> 'in_progress' or safeguards_fence = fence)"
    )
    op.add_column("jobs", sa.Column("end_user", sa.String))
    op.add_column("jobs", sa.Column("blocked_category", sa.String))
    op.add_column("tenants", sa.Column("verifier", sa.Boolean, nullable=False, server_default=sa.false()))
    op.add_column("tenants", sa.Column("requires_verification", sa.Boolean, nullable=False, server_default=sa.false()))
    op.add_column("usage", sa.Column("moderation_blocked", sa.Integer, nullable=False, server_default="0"))
    op.add_column("enrolments", sa.Column("block_sequence", sa.Integer, nullable=False, server_default="0"))
    op.create_table(
        "attestations",
        sa.Column(
            "identity_id", sa.String, sa.ForeignKey("enrolments.identity_id", ondelete="CASCADE"), primary_key=True
        ),
        sa.Column("verifier", sa.String, nullable=False),
        sa.Column("reference", sa.String, nullable=False),
        sa.Column("uri", sa.String, nullable=False),
        sa.Column("fingerprint", sa.String, nullable=False),
        sa.Column("min_similarity", sa.Double, nullable=False),
        sa.Column("created_at", sa.Double, nullable=False),
    )
    hashes = op.create_table(
        "enrolment_hashes",
        sa.Column("hash", sa.String, primary_key=True),
        sa.Column("id_hash", sa.String, primary_key=True),
    )
    # People who are already enrolled get the hashes that new people get.
    values = op.get_bind().exec_driver_sql(
        "select identity_id, tenant, 'id', name_key from enrolments union"
        " select identity_id, tenant, 'photo', sha256 from enrolment_photos join enrolments using (identity_id)"
    )
    rows = [{"hash": sha256_json(parts), "id_hash": sha256_bytes(name.encode())} for name, *parts in values]
    if rows:
        op.bulk_insert(hashes, rows)
