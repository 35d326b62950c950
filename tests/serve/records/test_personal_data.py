"""Every table of the endpoint's database declares how it identifies people.

Deleting a person uses that declaration, `TABLES`, to find their rows, so it would miss an undeclared table or column.
"""

from __future__ import annotations

from pathlib import Path

import sqlalchemy as sa

from serve.database import Database
from serve.records.deletion.personal_data import TABLES
from serve.tables import metadata


def test_every_table_of_a_migrated_database_is_declared(tmp_path: Path) -> None:
    database = Database(f"sqlite:///{tmp_path}/records.sqlite")
    database.migrate()
    assert set(sa.inspect(database.engine).get_table_names()) <= set(TABLES), (
        "see serve/records/deletion/personal_data.py"
    )
    database.close()


def test_every_column_that_is_named_after_people_or_videos_is_declared() -> None:
    undeclared = [
        str(column)
        for table in metadata.tables.values()
        for column in table.columns
        if any(word in column.name for word in ("identity", "person", "job_id", "video_id"))
        and not any(column is declared for declared in (*TABLES[table.name].columns, TABLES[table.name].video))
    ]
    assert undeclared == []
