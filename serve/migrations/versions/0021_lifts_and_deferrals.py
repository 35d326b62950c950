"""Record which take-downs are lifted, and add the take-downs that wait for the end of a storage outage."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

from magicid.people.privacy.taken_down import person_key, photo_key

revision = "0021"
down_revision = "0020"

_UPLOADED_AGAIN = sa.text(
    "select tenant, identity_id, sha256, enrolment_photos.created_at from enrolment_photos"
    " join enrolments using (identity_id) where sha256 in (select photo_sha256 from take_downs)"
)
_LIFT = sa.text("update take_downs set lifted = true where item = :item and at < :uploaded_at")


def upgrade() -> None:
    # Loading an earlier `pg_dump` file resets the revision, but leaves the tables that the file does not have.
    connection = op.get_bind()
    if "lifted" not in {column["name"] for column in sa.inspect(connection).get_columns("take_downs")}:
        op.add_column("take_downs", sa.Column("lifted", sa.Boolean, nullable=False, server_default=sa.false()))
    op.create_index("take_downs_by_holder", "take_downs", ["holder"], if_not_exists=True)
    op.create_table(
        "deferred_take_downs",
        sa.Column("identity_id", sa.String, primary_key=True),
        sa.Column("photo", sa.String, primary_key=True),
        sa.Column("cascade", sa.Boolean, primary_key=True),
        sa.Column("tenant", sa.String, primary_key=True),
        sa.Column("admin", sa.Boolean, nullable=False),
        sa.Column("request_id", sa.String, nullable=False),
        sa.Column("receipt", sa.String),
        if_not_exists=True,
    )
    # Version 0.4.0 lifted a take-down at every later upload of its photo, and recorded that only in the run.
    for owner, identity_id, sha256, at in connection.execute(_UPLOADED_AGAIN).all():
        connection.execute(_LIFT, {"item": photo_key(person_key(owner, identity_id), sha256), "uploaded_at": at})
