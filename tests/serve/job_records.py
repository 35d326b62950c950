"""Helpers for tests of the job store: a database, a sample request, a fake clock, and functions to create a job."""

from __future__ import annotations

import functools
import os
import tempfile
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import sqlalchemy as sa

from serve.database import Database
from serve.records.jobs import JobStore
from serve.schema import Job, Target, VideoRequest
from tests.serve.compiled_statements import share_compiled_statements

REQUEST = VideoRequest(
    prompt="a dog", frames=17, height=64, width=96, fps=8, steps=10, guidance_scale=6.0, seed=2**40, lora_scale=0.5
)
ADA = Target("base:ada@v1", identity_id="ada", version="v1", location="run/ada/v1", owner="team-a", consent="form-17")


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


def migrated_database(url: str) -> Database:
    """Open a database with all tables. A new SQLite file is a copy of a template, and does not wait for the disk."""
    database = Database(url)
    share_compiled_statements(database)
    if database.file is None or database.file.exists():
        database.migrate()
    else:
        database.file.write_bytes(_migrated_sqlite())
        sa.event.listen(database.engine, "connect", lambda sqlite, _: sqlite.execute("pragma synchronous = off"))
    return database


@functools.cache
def _migrated_sqlite() -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        template = Database(f"sqlite:///{folder}/records.sqlite")
        template.migrate()
        template.close()
        return template.file.read_bytes()


def open_store(database: Database, clock: Callable[[], float] | None = None, *, max_queued: int = 1000) -> JobStore:
    return JobStore(database, lease_s=30, max_attempts=3, retention_s=600, max_queued=max_queued, clock=clock)


def make_job(
    store: JobStore, tenant: str = "t", *, steps: int = 10, candidates: int = 1, target: Target = ADA, **options: Any
) -> Job:
    options = {"request_id": "r", "dedupe_key": os.urandom(8).hex(), "dedupe_s": 60.0} | options
    return store.create(tenant, target, replace(REQUEST, steps=steps, candidates=candidates), **options)[0]


def claim(store: JobStore, worker: str = "w") -> Job:
    job = store.leases.claim(worker)
    assert job is not None
    return job
