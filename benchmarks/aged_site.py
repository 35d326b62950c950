"""Runs the API and the dispatcher's tasks on an `AgedEndpoint` in this process, and counts their work.

The run is in a bucket in memory. Photos are not checked, and no job or replica runs.
"""

from __future__ import annotations

import dataclasses
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx
import s3fs
import sqlalchemy as sa
from starlette.testclient import TestClient

from benchmarks.aged_endpoint import AgedEndpoint, key_of
from benchmarks.memory_bucket import MemoryBucket
from magicid.people.privacy import permission
from magicid.runs.directory import Run
from serve import parts
from serve.api import create_api
from serve.api.call import Context
from serve.catalog.index import PeopleIndex
from serve.dispatcher import Dispatcher
from serve.enrolment.reconciler import Reconciler
from serve.readiness import EngineStatus
from serve.records.block_audit import BlockAudit
from serve.settings import ServeSettings
from tests.serve.enrolment_bench import FakeJob, FakePhotoChecks

COUNTS = ("requests", "listed", "rows")
"""S3 requests, listed entries, and the rows that PostgreSQL has read. For SQLite, `rows` are its instructions."""
_SQLITE_STEP = 100
_ROWS_READ = sa.text(
    "select (select sum(seq_tup_read) from pg_stat_user_tables) + (select sum(idx_tup_read) from pg_stat_user_indexes)"
)


class Site:
    """An aged endpoint.

    Args:
        database: The URL of a database that already has the endpoint's rows. By default, a SQLite file is filled.

    Attributes:
        results: The work of each measured operation, by its name.
    """

    def __init__(self, aged: AgedEndpoint, bucket: MemoryBucket, folder: Path, database: str = "", **values: Any):
        self.aged = aged
        self.run = Run(f"{bucket.url}/run-{aged.people}")
        for name, data in sorted(aged.files()):
            bucket.put(f"run-{aged.people}/{name}", data)
        values = {"max_identities": 10**6, "webhook_secret": "whsec_" + "A" * 40, "database": database} | values
        self.settings = ServeSettings(
            recipe="demo", adapters=self.run.location, data=str(folder), enrolment=True, **values
        )
        self.database = parts.open_database(self.settings.database_url)
        if not database:
            aged.fill_database(self.database)
        self.results: dict[str, Counter[str]] = {}
        self._work: Counter[str] = Counter()
        if self.database.is_sqlite:
            self.database.close()
            sa.event.listen(self.database.engine, "connect", self._watch_sqlite)
        self.app = create_api(self.settings, self._open_parts())
        self.client = TestClient(self.app)
        self.restart_dispatcher()

    def _watch_sqlite(self, connection: Any, _: object) -> None:
        connection.execute("pragma synchronous = off")
        connection.set_progress_handler(lambda: self._work.update(rows=_SQLITE_STEP), _SQLITE_STEP)

    def _open_parts(self) -> parts.Parts:
        self.parts = parts.open_parts(self.settings, lambda: EngineStatus(1), FakePhotoChecks(), has_video_model=False)
        return self.parts

    def restart_api(self) -> None:
        """Empty the API's caches."""
        self.app.state.context = Context(self.settings, self._open_parts())

    def restart_dispatcher(self) -> None:
        """Create a dispatcher with the tasks that `serve.app` gives it, and empty caches."""
        own = self._open_parts()
        permissions = permission.Watch(self.run.location)
        self.job = FakeJob()
        self.enrolments = own.enrolments
        self.index = PeopleIndex(self.database, self.run.location, permissions)
        self.reconciler = Reconciler(
            own.enrolments, own.photos, self.run, self.job, max_attempts=12, catalog_s=0, permissions=permissions
        )
        self.dispatcher = Dispatcher(
            self.settings,
            own.jobs,
            work=None,
            deliver=parts.open_outbox(self.settings),
            readiness_failures=own.readiness.log_changes,
            reconcile_enrolments=self.reconciler.reconcile,
            resume_deletions=own.deleter.resume_all,
            audit_blocks=BlockAudit(self.database, self.run.location).copy_new_events,
            index_people=self.index.follow_run,
            build_indexes=self.database.build_missing_indexes,
        )

    def stop_clocks(self) -> None:
        """Stop the dispatcher's clocks, so that the machine's speed does not decide whether a full pass is due."""
        now = self.database.clock()
        self.enrolments.clock = lambda: now
        self.index.store.clock = lambda: now

    def settle(self) -> None:
        """Call each of the dispatcher's tasks once, and wait for their full passes."""
        with patch("serve.enrolment.reconciler.FULL_PASS_WAIT_S", 3600):
            for task, _ in self.dispatcher.periodic_tasks.values():
                task()

    def call(self, tenant: str, method: str, path: str, status: int = 200, **options: Any) -> httpx.Response:
        """Send a request with a tenant's key, and check its status."""
        response = self.client.request(method, path, headers={"Authorization": f"Bearer {key_of(tenant)}"}, **options)
        assert response.status_code == status, (method, path, response.status_code, response.text)
        return response

    @contextmanager
    def measuring(self, name: str) -> Iterator[Counter[str]]:
        """Store the block's `COUNTS`, its `bytes` of downloads and its `cpu` seconds in `results`."""
        serve = s3fs.S3FileSystem._call_s3

        async def count(fs: s3fs.S3FileSystem, method: str, *arguments: Any, **request: Any) -> dict[str, Any]:
            self._work["requests"] += 1
            response = await serve(fs, method, *arguments, **request)
            self._work["listed"] += response.get("KeyCount", 0)
            self._work["bytes"] += response["ContentLength"] if method == "get_object" else 0
            return response

        result = self.results[name] = Counter()
        rows = self._postgres_rows()
        self._work.clear()
        s3fs.S3FileSystem.clear_instance_cache()  # An instance keeps the methods that it was created with.
        with patch.multiple(s3fs.S3FileSystem, _call_s3=count, call_s3=s3fs.core.sync_wrapper(count)):
            started = time.process_time()
            yield result
            result["cpu"] = time.process_time() - started
        result.update(self._work)
        result["rows"] += self._postgres_rows() - rows

    def _postgres_rows(self) -> int:
        if self.database.is_sqlite:
            return 0
        self.database.close()  # A connection reports its figures when it ends.
        time.sleep(0.15)
        with sa.create_engine(self.database.engine.url, poolclass=sa.NullPool).connect() as connection:
            return int(connection.scalar(_ROWS_READ))


@dataclasses.dataclass
class ColdRequests:
    """Sends one tenant's requests to an API whose caches are empty, and measures each."""

    site: Site
    tenant: str

    def __call__(self, route: str, *values: str, case: str = "", status: int = 200, **options: Any) -> Any:
        """Measure a route such as `GET /v1/videos/{video_id}`, given its path's values. Return any JSON response."""
        method, template = route.split()
        filled = iter(values)
        path = "/".join(next(filled) if part.startswith("{") else part for part in template.split("/"))
        query = "&".join(options.get("params", ()))
        name = ", ".join(filter(None, (route, self.tenant, query and f"?{query}", case, status != 200 and str(status))))
        assert name not in self.site.results, name
        self.site.restart_api()
        with self.site.measuring(name):
            response = self.site.call(self.tenant, method, path, status, **options)
        return response.json() if response.headers.get("content-type") == "application/json" else None
