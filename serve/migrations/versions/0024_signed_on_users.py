"""Store the signed-on user of an unfinished deletion, whose audit entries are written later."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0024"
down_revision = "0023"


def upgrade() -> None:
    for table in ("deletion_requests", "deferred_take_downs"):
        op.add_column(table, sa.Column("signed_on_user", sa.String))
