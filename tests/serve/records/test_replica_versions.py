"""Replicas of several versions share one database, and each claims only the jobs that it can do.

A job stores the replica version that its features need. Older replicas do not compare versions, so a constraint stops
them: a claim must copy its fencing token (`fence`) to each guard column that the job has set. "The last release" is
such a replica, which knows `RELEASED_GUARDS`, but not the guard of videos that start from a given frame.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
import sqlalchemy as sa

from serve.records import replica_versions
from serve.schema import Source
from serve.tables import jobs
from tests.serve.earlier_databases import _database_at_revision
from tests.serve.job_records import ADA, REQUEST, claim, make_job, open_store

RELEASED_GUARDS = ("people_fence", "candidates_fence", "fast_fence", "safeguards_fence", "metadata_fence")


def create(store, **fields):
    return store.create("t", ADA, replace(REQUEST, **fields), request_id="r", dedupe_key="k", dedupe_s=0)[0]


def claim_as_last_release(database, job):
    with database.session() as connection:
        row = connection.execute(sa.select(jobs).where(jobs.c.id == job.id)).mappings().one()
        names = [name for name in ("fence", "further_fence", *RELEASED_GUARDS) if row[name] is not None]
        values = dict.fromkeys(names, row["fence"] + 1)
        connection.execute(sa.update(jobs).where(jobs.c.id == job.id).values(status="in_progress", **values))


def test_the_last_release_claims_all_jobs_of_an_upgraded_database_except_those_with_a_first_frame(database_url):
    database = _database_at_revision(database_url, "0017")
    database.migrate()
    store = open_store(database)
    claim_as_last_release(database, create(store, people=2, steering=0.4, quality="fast"))
    animated = create(store, source=Source("photo", "1.jpg", "uploads/ada/1", "0"))
    # `can_rate=False` stands for a replica whose face recogniser is unavailable.
    assert store.leases.claim("w", can_rate=False) is None
    for _ in range(2):  # A new replica's earlier claim must not let an old one through.
        with pytest.raises(sa.exc.IntegrityError):
            claim_as_last_release(database, animated)
        held = claim(store)
        assert held.request == animated.request
        store.leases.release(held.id, held.fence)
    database.close()


def test_a_job_that_the_last_release_created_can_be_claimed(database, store):
    job = make_job(store)
    with database.session() as connection:
        connection.execute(sa.update(jobs).values(dict.fromkeys(RELEASED_GUARDS, 0)))
    assert store.leases.claim("w", can_rate=False).id == job.id


def test_a_job_of_a_later_version_needs_no_migration_and_does_not_hold_up_the_queue(database, store, monkeypatch):
    with monkeypatch.context() as later:
        later.setattr(replica_versions, "needed_version", lambda *_, **__: replica_versions.REPLICA_VERSION + 1)
        too_new = make_job(store)
    behind = make_job(store)
    assert claim(store).id == behind.id
    assert store.leases.claim("w") is None
    with pytest.raises(sa.exc.IntegrityError):
        claim_as_last_release(database, too_new)


def test_a_replica_that_would_ignore_strangers_claims_no_such_job(store, monkeypatch):
    # Strangers are further people without an adapter. They need replica version 7.
    job = create(store, people=1, strangers=(0,))
    with monkeypatch.context() as older:
        older.setattr(replica_versions, "IS_SUPPORTED", jobs.c.replica_version <= 6)
        assert store.leases.claim("w") is None
    assert claim(store).request == job.request
