"""Add what the attempts of an unfinished deletion have removed so far."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0017"
down_revision = "0016"


def upgrade() -> None:
    op.add_column("deletion_requests", sa.Column("removed", sa.JSON(none_as_null=True)))
