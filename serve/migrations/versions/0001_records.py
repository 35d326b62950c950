"""The baseline revision, which stands for the schema of the first release and changes nothing.

New databases are created directly from the table definitions in `serve.tables`.
"""

from __future__ import annotations

revision = "0001"
down_revision = None
