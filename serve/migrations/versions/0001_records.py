"""Mark the schema of the first release. New databases are created directly from the tables in `serve.database`."""

from __future__ import annotations

revision = "0001"
down_revision = None
