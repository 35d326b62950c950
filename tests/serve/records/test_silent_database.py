"""A lost client, a silent server and a failover block nothing for long, with and without a real PgBouncer.

The limits are a tenth of the real ones, except in `make soak`.

Each link is a TCP relay. After `cut()`, its sockets stay open but it forwards nothing, as if a host had vanished. Its
`budget` is the number of bytes that may still pass.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import astuple

import psycopg
import pytest
import sqlalchemy as sa

from magicid.errors import StorageError
from serve.api.errors import from_exception
from serve.backup import database_copy
from serve.database import UNAVAILABLE_ERRORS, Database
from serve.postgres.limits import LIMITS, TimeLimits
from serve.tables import shares
from tests.relay import Relay
from tests.serve.postgres import drop_database, pgbouncer, running_postgres, socket_of

pytestmark = pytest.mark.process_timing
OUTAGE = (StorageError, *UNAVAILABLE_ERRORS)
with_and_without_pooler = pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "pgbouncer"])


class Site:
    """A migrated database behind a relay and optionally PgBouncer, with a healthy client and one that can be lost."""

    def __init__(self, stack, url, scale, is_pooled):
        self._stack = stack
        self.name = url.database
        self.minute_s = max(60 * scale, 12)  # CPU time, and libpq's shortest timeout of 2 s, do not scale down.
        self.limits = TimeLimits(*(scale * seconds for seconds in astuple(LIMITS)))
        self.threads = stack.enter_context(ThreadPoolExecutor(40))
        self.admin = stack.enter_context(
            psycopg.connect(host=url.query["host"], user="postgres", dbname=self.name, autocommit=True)
        )
        self.server_link = stack.enter_context(Relay(socket_of(url.query["host"])))
        address = stack.enter_context(pgbouncer(self.server_link.port)) if is_pooled else self.server_link.port
        self.healthy, _ = self._client(address)
        self.lost, self.lost_link = self._client(address)

    def _client(self, address):
        link = self._stack.enter_context(Relay(address))
        database = Database(f"postgresql+psycopg://postgres@127.0.0.1:{link.port}/{self.name}", self.limits)
        return self._stack.enter_context(closing(database)), link

    def sessions(self, condition):
        query = "select count(*) from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid()"
        return self.admin.execute(f"{query} and backend_type = 'client backend' and {condition}").fetchone()[0]

    @contextmanager
    def within_a_minute(self):
        started = time.monotonic()
        yield
        print(f"took {time.monotonic() - started:.1f} s")
        assert time.monotonic() - started < self.minute_s

    def wait_for(self, condition):
        deadline = time.monotonic() + self.minute_s
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.02)


@pytest.fixture(params=[pytest.param(0.1, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.soak)])
def site(request, postgres_server, make_postgres, postgres_template, is_pooled):
    url = make_postgres(postgres_template)
    with ExitStack() as stack:
        stack.callback(drop_database, postgres_server, url)
        yield Site(stack, sa.make_url(url), request.param, is_pooled)


def write(database, while_locked=lambda _: None):
    """Write under a lock, and return the status with which the API would respond."""
    try:
        with database.session() as connection:
            database.exclusively(connection, "queue")
            connection.execute(sa.delete(shares))
            while_locked(connection)
    except OUTAGE as error:
        return from_exception(error).status
    return 200


@with_and_without_pooler
def test_a_lost_hosts_queued_transactions_all_end(site):
    with ExitStack() as stack:
        for _ in range(5):  # Open connections let the waiters queue at once.
            stack.enter_context(site.lost.engine.connect())

    def queue_and_vanish(_):
        for _ in range(4):
            site.threads.submit(write, site.lost)
        site.wait_for(lambda: site.sessions("wait_event = 'advisory'") == 4)
        site.lost_link.cut()

    site.threads.submit(write, site.lost, queue_and_vanish)
    site.wait_for(lambda: site.lost_link.budget == 0)
    with site.within_a_minute():
        assert write(site.healthy) == 503
        site.wait_for(lambda: write(site.healthy) == 200)
    site.wait_for(lambda: site.sessions("state <> 'idle'") == 0)  # Failed transactions would fill a pooler.


@pytest.mark.parametrize("is_pooled", [True])
@pytest.mark.parametrize("wait_event", ["ClientRead", "ClientWrite"])
def test_a_host_that_is_lost_in_the_middle_of_a_statement_loses_its_lock(site, wait_event):
    large = sa.func.length("x" * 10**6) if wait_event == "ClientRead" else sa.func.repeat("x", 2 * 10**7)

    def vanish(connection):
        site.lost_link.cut(after_bytes=10**5)
        connection.execute(sa.select(large))

    site.threads.submit(write, site.lost, vanish)
    site.wait_for(lambda: site.sessions(f"state = 'active' and wait_event = '{wait_event}'"))
    with site.within_a_minute():
        site.wait_for(lambda: write(site.healthy) == 200)


@pytest.mark.parametrize("is_pooled", [True])
@pytest.mark.parametrize("work", ["migration", "backup", "restore"])
def test_a_lost_migration_backup_or_restore_loses_its_locks(site, work, tmp_path):
    database_copy.snapshot(site.healthy, tmp_path / "backup")

    def restore():
        with database_copy.open_file(tmp_path / "backup") as copy:
            database_copy.replace(site.lost, copy, print)

    run, last_statement = {
        "migration": (site.lost.migrate, "lock_timeout = 500"),
        "backup": (lambda: database_copy.snapshot(site.lost, tmp_path / "second"), "FROM shares"),
        "restore": (restore, "DROP TABLE shares"),
    }[work]
    sa.event.listen(
        site.lost.engine, "after_cursor_execute", lambda *call: last_statement in call[2] and site.lost_link.cut()
    )
    site.threads.submit(run)
    site.wait_for(lambda: site.lost_link.budget == 0)
    has_locks = "pid in (select pid from pg_locks where locktype in ('advisory', 'relation'))"
    assert site.sessions(has_locks)
    with site.within_a_minute():
        site.wait_for(lambda: not site.sessions(has_locks))
    assert write(site.healthy) == 200


@pytest.mark.parametrize("is_pooled", [True])
def test_a_slow_migration_finishes_and_another_process_waits_for_it(site, monkeypatch):
    seconds = site.limits.statement_s + 2 * site.limits.grace_s
    monkeypatch.setattr("serve.database._MIGRATION_PAUSE_S", 0.1)
    monkeypatch.setattr("serve.database.create_or_upgrade", lambda on: on.execute(sa.select(sa.func.pg_sleep(seconds))))
    migration = site.threads.submit(site.lost.migrate)
    site.wait_for(lambda: site.sessions("wait_event = 'PgSleep'"))
    waiting = site.threads.submit(site.healthy.check_own_tables)
    assert write(site.healthy, lambda on: on.execute(sa.select(sa.func.pg_sleep(seconds)))) == 503
    assert (migration.exception(), waiting.exception()) == (None, None)


@pytest.mark.parametrize("is_pooled", [True])
def test_a_migrations_statement_ends_with_its_connection(site, monkeypatch):
    monkeypatch.setattr("serve.database.create_or_upgrade", lambda on: on.execute(sa.select(sa.func.pg_sleep(300))))
    site.threads.submit(site.lost.migrate)
    site.wait_for(lambda: site.sessions("wait_event = 'PgSleep'"))
    site.lost_link.close()  # as a failed keepalive does
    site.wait_for(lambda: not site.sessions("state <> 'idle'"))


@pytest.mark.parametrize("is_pooled", [True])
def test_a_backup_and_a_restore_may_take_longer_than_every_limit(site, tmp_path, monkeypatch):
    monkeypatch.setattr(database_copy, "BATCH", 100)
    site.admin.execute("insert into shares select repeat('x', 1000) || n, 0, 0 from generate_series(1, 1000) n")
    site.server_link.bytes_per_s = 10**6 / (site.limits.statement_s + site.limits.grace_s)
    database_copy.snapshot(site.healthy, tmp_path / "backup")
    site.admin.execute("delete from shares")
    with database_copy.open_file(tmp_path / "backup") as copy:
        database_copy.replace(site.healthy, copy, print)
    assert site.admin.execute("select count(*) from shares").fetchone() == (1000,)


@with_and_without_pooler
def test_a_silent_database_gives_a_crowd_of_requests_503_until_it_returns(site):
    assert write(site.healthy) == 200
    running = site.threads.submit(write, site.lost, lambda _: site.server_link.cut())
    site.wait_for(lambda: site.server_link.budget == 0)
    with site.within_a_minute():
        assert set(site.threads.map(write, [site.healthy] * 300)) == {503}
        assert running.result() == 503
    site.server_link.heal()
    site.wait_for(lambda: write(site.healthy) == 200)


@pytest.fixture(scope="module")
def standby():
    with running_postgres(is_standby=True) as folder:
        yield socket_of(folder)


@with_and_without_pooler
def test_the_pool_leaves_a_standby_once_the_name_points_to_the_primary(postgres_server, standby, is_pooled):
    with ExitStack() as stack:
        name = stack.enter_context(Relay(standby))
        link = stack.enter_context(Relay(stack.enter_context(pgbouncer(name.port)))) if is_pooled else name
        url = f"postgresql+psycopg://postgres@127.0.0.1:{link.port}/postgres"
        database = stack.enter_context(closing(Database(url)))
        with database.reading() as first, database.reading() as second:  # A backup may read from a standby.
            assert all(each.scalar(sa.func.pg_is_in_recovery()) for each in (first, second))
        name.target = socket_of(psycopg.conninfo.conninfo_to_dict(postgres_server)["host"])
        written = []
        for attempt in range(5):
            with suppress(*OUTAGE), database.session() as connection:
                connection.exec_driver_sql("create temporary table written () on commit drop")
                written.append(attempt)
    assert written == ([2, 3, 4] if is_pooled else [1, 2, 3, 4])  # PgBouncer drops one connection for each failure.


@with_and_without_pooler
def test_only_an_unshared_session_gets_keepalives(site, is_pooled):
    query = sa.text("select count(*) from pg_settings where name like 'tcp%' and source = 'session'")
    with site.healthy.reading() as connection:
        assert connection.scalar(query) == (0 if is_pooled else 4)
