"""Add the time since which a video's finished clip has waited for moderation."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0016"
down_revision = "0015"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("moderation_since", sa.Double))
