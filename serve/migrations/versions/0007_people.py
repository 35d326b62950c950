"""Add the column for videos with several people."""

from __future__ import annotations

from alembic import op

revision = "0007"
down_revision = "0006"


def upgrade() -> None:
    # A replica of an earlier version would blend the people. It does not write `people_fence`, so the check constraint
    # rejects its claim, as in migration 0005.
    op.execute(
        "alter table jobs add column people_fence integer constraint people_read"
        " check (people_fence is null or status <> 'in_progress' or people_fence = fence)"
    )
