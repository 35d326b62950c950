"""Migration 0026 indexes existing videos, and leaves a large PostgreSQL table's indexes to a concurrent build."""

import threading
import time
from contextlib import closing

import pytest
import sqlalchemy as sa

from serve.postgres import indexes
from serve.records import video_filter
from serve.records.audit import AuditLog
from serve.records.video_filter import VideoFilter
from tests.serve.earlier_databases import _database_at_revision, schema_differences
from tests.serve.job_records import make_job, open_store


@pytest.mark.parametrize("few", [0, 200])
def test_metadata_from_before_and_after_the_migration_is_found(database_url, monkeypatch, few):
    monkeypatch.setattr(video_filter, "_FEW", few)
    with closing(_database_at_revision(database_url, "0025")) as database:
        store = open_store(database)
        earlier = make_job(store, client_metadata={"order": "1", "plan": "free"})
        database.migrate()
        later = make_job(store, client_metadata={"order": "2", "plan": "free"})
        make_job(store)

        def listed(**entries):
            return {job.id for job in store.list("t", matching=VideoFilter(metadata=entries))[0]}

        assert listed(plan="free") == {earlier.id, later.id}
        assert listed(plan="free", order="1") == {earlier.id}
        assert listed(order="free") == set()


def test_the_indexes_of_deletions_and_blocks_leave_out_the_other_audit_entries(make_postgres):
    is_partial = sa.text("select indpred is not null from pg_index where indexrelid = to_regclass(:name)")
    with closing(_database_at_revision(make_postgres(), "0025")) as database:
        database.migrate()
        with database.reading() as connection:
            assert connection.scalar(is_partial, {"name": "audit_deletions"})
            assert connection.scalar(is_partial, {"name": "audit_blocks"})


@pytest.mark.process_timing
def test_large_tables_are_indexed_without_blocking_writers(make_postgres, monkeypatch):
    monkeypatch.setattr(indexes, "LARGE_TABLE_BYTES", -1)
    with closing(_database_at_revision(make_postgres(), "0025")) as database:
        database.migrate()
        with database.session() as connection:
            assert "audit_blocks" in indexes.find_missing(connection)
            connection.exec_driver_sql("create index audit_blocks on audit (at)")  # An interrupted build has left it.
            connection.exec_driver_sql(
                "update pg_index set indisvalid = false where indexrelid = 'audit_blocks'::regclass"
            )

        builder = threading.Thread(target=database.build_missing_indexes)
        with database.session() as connection:  # The build of an index of `jobs` waits for this writer.
            connection.exec_driver_sql("lock table jobs in row exclusive mode")
            builder.start()
            waiting = sa.text("select count(*) from pg_stat_progress_create_index where relid = 'jobs'::regclass")
            while builder.is_alive():
                with database.reading() as other:
                    if other.scalar(waiting):
                        break
                time.sleep(0.01)
            make_job(open_store(database))
            AuditLog(database).write("video.create", subject="during the build")
            assert builder.is_alive()
        builder.join(60)
        with database.reading() as connection:
            assert (indexes.find_missing(connection), schema_differences(connection)) == ([], [])
