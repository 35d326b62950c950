"""After a complete deletion, SQLite's files hold nothing of a person's face.

The tenant `bench.a` owns the person "42", whose thumbnails contain the marker `FACE`. `sweep.delete` erases a person's
files as the command line does. `bench.reconcile` advances the clock and runs the endpoint's background tasks.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa

from magicid.operations.deletion import sweep
from serve import database
from serve.dispatcher import DELETIONS_S
from serve.tables import enrolment_photos
from tests.serve.earlier_databases import _database_at_revision
from tests.serve.enrolment_bench import Bench, ok

FACE = b"a piece of a face"
PERSON = "/v1/identities/42"


def traces(folder: Path) -> list[str]:
    return [file.name for file in folder.rglob("*.sqlite*") if FACE in file.read_bytes()]


@pytest.fixture
def bench(tmp_path, monkeypatch) -> Bench:
    def connect(*arguments, **options):
        connection = sqlite3.connect(*arguments, **options)
        connection.execute("pragma secure_delete = off")  # This is SQLite's default, which Debian changes.
        return connection

    monkeypatch.setattr(sqlite3.dbapi2, "connect", connect)
    bench = Bench(tmp_path)
    bench.create(bench.a)
    with bench.endpoint.database.session() as connection:
        connection.execute(sa.update(enrolment_photos).values(thumbnail=FACE * 500))
    assert traces(tmp_path)
    return bench


def test_a_complete_deletion_leaves_no_face(bench, tmp_path) -> None:
    assert (ok(bench.a.delete(PERSON))["status"], traces(tmp_path)) == ("complete", [])


def test_a_deletion_by_command_reaches_the_files(bench, tmp_path) -> None:
    sweep.delete(bench.run.location, bench.get()["identity"])
    bench.reconcile(after_s=DELETIONS_S)
    assert traces(tmp_path) == []


def test_a_deletion_is_pending_while_a_backup_reads_the_rows(bench, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(database, "_CHECKPOINT_S", 0)
    with bench.endpoint.database.reading() as backup:
        backup.execute(sa.select(enrolment_photos)).all()
        assert [ok(bench.a.delete(PERSON))["status"] for _ in range(2)] == ["pending", "pending"]
    bench.reconcile(after_s=DELETIONS_S)
    assert (traces(tmp_path), ok(bench.a.delete(PERSON))["status"]) == ([], "complete")


def test_the_upgrade_removes_the_rows_that_an_earlier_version_deleted(tmp_path) -> None:
    with closing(_database_at_revision(f"sqlite:///{tmp_path}/records.sqlite", "0015")) as earlier:
        with earlier.session() as connection:
            connection.exec_driver_sql("pragma secure_delete = off")
            connection.exec_driver_sql("insert into secrets values ('face', ?)", (FACE * 5000,))
        with earlier.session() as connection:
            connection.exec_driver_sql("delete from secrets")
        earlier.close()
        assert traces(tmp_path)
        earlier.migrate()
        assert traces(tmp_path) == []
