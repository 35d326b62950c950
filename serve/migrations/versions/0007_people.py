"""Add a guard column that keeps older replicas from claiming videos with several people side by side.

During an upgrade, an older replica would mix those people's adapters into one face. Such a job is therefore created
with `people_fence = 0`, whereas other jobs have NULL. Every claim increments the job's fencing token `fence`, and a new
replica copies that token to `people_fence`. An older replica does not, so the check constraint rejects its claim.
A job that also needs a later feature sets that feature's guard column instead.
"""

from __future__ import annotations

from alembic import op

revision = "0007"
down_revision = "0006"


def upgrade() -> None:
    op.execute(
        "alter table jobs add column people_fence integer constraint people_read"
        " check (people_fence is null or status <> 'in_progress' or people_fence = fence)"
    )
