"""Add the `retired_keys` table and the `usage.work` column, and stop old replicas from claiming steered videos.

`retired_keys` records API keys that were rotated or whose tenant was removed. `usage.work` sums steps * frames * height
* width over a tenant's clips. Old replicas would ignore the `steering` field of unfinished videos.
"""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0009"
down_revision = "0008"


def upgrade() -> None:
    op.create_table(
        "retired_keys",
        sa.Column("key_hash", sa.LargeBinary, primary_key=True),
        sa.Column("key_prefix", sa.String, nullable=False, index=True),
        sa.Column("key_salt", sa.LargeBinary, nullable=False),
    )
    op.add_column("usage", sa.Column("work", sa.Double, nullable=False, server_default="0"))
    # A replica from before 0008 would ignore `steering`. It does not write `candidates_fence`, so the check rejects it.
    jobs = sa.table(
        "jobs", sa.column("request", sa.JSON), sa.column("status"), sa.column("fence"), sa.column("candidates_fence")
    )
    steered = jobs.c.status.in_(("queued", "in_progress")), jobs.c.request["steering"].as_float() > 0
    op.execute(jobs.update().where(*steered).values(candidates_fence=jobs.c.fence))
