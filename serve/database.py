"""The server's database: connections, transactions and migrations. Use SQLite on one node and PostgreSQL on several.

It stores the tenants, the queue and the enrolments, because a replica, the API or the dispatcher may die at any time.
Consent and review decisions are stored in the run directory.
"""

from __future__ import annotations

import logging
import math
import sqlite3
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from alembic import command
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory
from alembic.util import CommandError
from sqlalchemy.dialects import postgresql, sqlite

from magicid.errors import StorageError
from magicid.storage._flushing import make_folder
from serve import foreign_tables
from serve.postgres import indexes
from serve.postgres.limits import KEEPALIVES, LIMITS, STATEMENT_LIMIT, TimeLimits
from serve.postgres.transactions import limit_transactions
from serve.tables import metadata

_MIGRATIONS = Path(__file__).parent / "migrations"
_CLOCK_S = 10  # Seconds for which a process extrapolates the database's clock before reading it again.
_BUSY_S = 30  # Seconds that a SQLite writer waits for another writer. Transactions take milliseconds.
_CHECKPOINT_S = 0.1  # Seconds that a checkpoint waits for SQLite's readers. Writers wait for it meanwhile.
_CHECKPOINT_ATTEMPTS = 10
_MIGRATION_LOCK_MS = 500  # While a migration waits for a table, PostgreSQL makes every later query wait behind it.
_MIGRATION_PAUSE_S = 3.0
_LOCK_FAILURES = ("55P03", "40P01")  # The SQLSTATEs of a lock timeout and of a deadlock.
_LAST_WITHOUT_SECURE_DELETE = "0015"  # Versions up to this revision left deleted rows in SQLite's free pages.
_log = logging.getLogger("magicid.serve")
_alembic_lock = threading.Lock()  # Alembic keeps its context in module globals.

# Errors of a temporary outage: the database is unreachable, full or a standby, or it has no free connection.
UNAVAILABLE_ERRORS = (sa.exc.OperationalError, sa.exc.InternalError, sa.exc.InterfaceError, sa.exc.TimeoutError)


def dialect_insert(connection: sa.Connection, table: sa.Table) -> postgresql.Insert | sqlite.Insert:
    """Return an INSERT in the connection's dialect, which supports `ON CONFLICT`."""
    return postgresql.insert(table) if connection.dialect.name == "postgresql" else sqlite.insert(table)


def outage_reason(error: BaseException) -> str:
    """Return the first line of the driver's message if `error` is a database outage, and otherwise an empty string.

    That line quotes no SQL, so it is safe to log.
    """
    if not isinstance(error, UNAVAILABLE_ERRORS):
        return ""
    message = str(getattr(error, "orig", None) or error).strip()
    return message.splitlines()[0] if message else type(error).__name__


class Database:
    """A connection pool for a SQLAlchemy URL (`sqlite:///path` or `postgresql+psycopg://...`).

    Threads can share an instance. Each process must create its own, because connections cannot be shared between them.
    """

    def __init__(self, url: str, limits: TimeLimits = LIMITS) -> None:
        """Create the pool without connecting. Raises StorageError if SQLAlchemy cannot open the URL."""
        try:
            parsed = sa.make_url(url)
            self.is_sqlite = parsed.get_backend_name() == "sqlite"
            self.engine = _sqlite_engine(parsed) if self.is_sqlite else _postgres_engine(parsed, limits)
        except (sa.exc.ArgumentError, sa.exc.NoSuchModuleError, ImportError) as error:
            raise StorageError(
                "the database's URL is not one that SQLAlchemy can open",  # The URL may contain a password.
                "use sqlite:///PATH or postgresql+psycopg://USER:PASSWORD@HOST/NAME",
            ) from error
        if self.is_sqlite:  # A connection warns if the garbage collector has to close it.
            weakref.finalize(self, self.engine.dispose).atexit = False
        self.name = parsed.render_as_string(hide_password=True).split("?")[0]  # Safe to show.
        self._monotonic_at_0 = 0.0
        self._clock_until = float("-inf")
        self.file = Path(parsed.database) if self.is_sqlite and parsed.database else None
        self._limits = limits
        if self.file:
            make_folder(self.file.parent)

    def clock(self) -> float:
        """Return the current time in Unix seconds according to the database.

        All processes use this clock, because the clocks of their machines may disagree.
        """
        if self.is_sqlite:
            return time.time()
        if math.isinf(self._clock_until):
            with self.reading():  # Opening a transaction synchronizes the clock.
                pass
        return time.monotonic() - self._monotonic_at_0

    def _sync_clock(self, connection: sa.Connection) -> None:
        if not self.is_sqlite and time.monotonic() > self._clock_until:
            now = connection.execute(sa.select(sa.extract("epoch", sa.func.clock_timestamp()))).scalar_one()
            self._monotonic_at_0 = time.monotonic() - float(now)
            self._clock_until = time.monotonic() + _CLOCK_S

    @contextmanager
    def session(self) -> Iterator[sa.Connection]:
        """Open a read-write transaction, which is committed on exit or rolled back on an exception.

        PostgreSQL ends a transaction that pauses for `TimeLimits.idle_s`, so do slow work outside of it.
        """
        with self._connect() as connection, connection.begin():
            self._sync_clock(connection)
            yield connection

    @contextmanager
    def reading(self) -> Iterator[sa.Connection]:
        """Open a read-only transaction, which does not wait for writers. A write in it raises a DBAPIError."""
        with self._connect() as connection:
            connection = connection.execution_options(read_only=True, rejects_writes=True)
            with connection.begin():
                self._sync_clock(connection)
                yield connection

    def exclusively(self, connection: sa.Connection, purpose: str) -> None:
        """Acquire the lock named `purpose` and hold it until the transaction ends.

        Transactions that use the same `purpose` therefore run one at a time.
        """
        if not self.is_sqlite:  # SQLite allows only one writer anyway.
            connection.execute(sa.select(sa.func.pg_advisory_xact_lock(sa.func.hashtext(f"magicid {purpose}"))))

    def check_writable(self) -> None:
        """Check that the database accepts writes, using an update that changes nothing.

        Raises StorageError or a SQLAlchemy error if it does not.
        """
        with self.session() as connection:
            connection.exec_driver_sql("update alembic_version set version_num = version_num")

    def check_own_tables(self) -> None:
        """Raise StorageError if another program has a table under one of magicid's names. Change nothing."""
        self._repeat_while_locked(self._check_own_tables)

    def _check_own_tables(self) -> None:
        # The pool's connections would switch another program's SQLite file to WAL mode.
        with self._connect(self._plain_sqlite(_BUSY_S) if self.file else None) as connection:
            if self.file:
                connection.exec_driver_sql("begin")
            self.exclusively(connection, "migrate")
            if names := foreign_tables.find(connection):
                raise StorageError(
                    f"the database {self.name} has tables of another program: {', '.join(names)}",
                    "create an empty database for magicid, and name it in database=URL",
                )

    def migrate(self) -> None:
        """Create the tables or upgrade them from an earlier version. Several processes may call this at once.

        If a newer release of magicid has already migrated the tables, they are left unchanged. This release can still
        use them, because migrations only add to the schema.

        Raises:
            StorageError: The database is unavailable or belongs to another program, or the tables cannot be created.
        """
        try:
            self.check_own_tables()
            with self.reading() as connection:
                revision = MigrationContext.configure(connection).get_current_revision()
            if revision and revision <= _LAST_WITHOUT_SECURE_DELETE:
                self.vacuum()
            self._repeat_while_locked(self._upgrade)
        except (sa.exc.SQLAlchemyError, CommandError) as error:
            raise StorageError(
                f"the tables of {self.name} cannot be created: {outage_reason(error) or type(error).__name__}",
                "check that its user may create tables",
            ) from error

    def _upgrade(self) -> None:
        options: dict[str, Any] = {STATEMENT_LIMIT: self._limits.migration_s}
        with self._connect().execution_options(**options) as connection, connection.begin():
            self.exclusively(connection, "migrate")
            if not self.is_sqlite:
                connection.exec_driver_sql(f"set local lock_timeout = {_MIGRATION_LOCK_MS}")
            create_or_upgrade(connection)

    def build_missing_indexes(self) -> None:
        """Build the indexes that migrations have skipped on large PostgreSQL tables. Raises a SQLAlchemy error."""
        if self.is_sqlite:
            return
        with self.reading() as connection:
            is_complete = not indexes.find_missing(connection)
        if not is_complete:
            indexes.build_missing(self.engine.url)

    def _repeat_while_locked(self, transaction: Callable[[], None]) -> None:
        while True:
            try:
                return transaction()
            except sa.exc.OperationalError as error:
                if getattr(error.orig, "sqlstate", None) not in _LOCK_FAILURES:
                    raise
            _log.warning("opening %s waits for another transaction, such as a backup or a migration", self.name)
            time.sleep(_MIGRATION_PAUSE_S)

    def erase_deleted_rows(self) -> bool:
        """Empty SQLite's write-ahead log, which keeps copies of deleted rows. For PostgreSQL, do nothing.

        Returns:
            False if copies remain, because a long transaction, such as a backup, still reads them.
        """
        if not self.file:
            return True
        with self._connect(self._plain_sqlite(_CHECKPOINT_S)) as connection:
            for _ in range(_CHECKPOINT_ATTEMPTS):
                if not connection.exec_driver_sql("pragma wal_checkpoint(truncate)").one().busy:
                    return True
                time.sleep(_CHECKPOINT_S)
        return False

    def vacuum(self) -> None:
        """Rewrite a SQLite file without the rows that earlier versions deleted. A failure is only logged."""
        if not self.file:
            return
        try:
            with self._plain_sqlite(_BUSY_S).connect() as connection:
                connection.exec_driver_sql("vacuum")
            self.erase_deleted_rows()
        except sa.exc.OperationalError as error:  # It needs free disk space, without which the endpoint still works.
            _log.warning("%s may still hold deleted rows: %s; run VACUUM on it", self.file, outage_reason(error))

    def close(self) -> None:
        """Close the pooled connections."""
        self.engine.dispose()

    def _plain_sqlite(self, busy_s: float) -> sa.Engine:
        """Return an engine for the SQLite file that has no pool, changes no setting and begins no transaction."""
        return sa.create_engine(self.engine.url, poolclass=sa.NullPool, connect_args={"timeout": busy_s})

    def _connect(self, engine: sa.Engine | None = None) -> sa.Connection:
        try:
            return (engine or self.engine).connect()
        except sa.exc.OperationalError as error:
            reason = outage_reason(error)
            if self.is_sqlite:
                action = "check that its folder is writable"
            elif "password" in reason or "authentication" in reason:  # A failed connection has no SQLSTATE.
                action = "correct the user in database=URL, or the password there, in PGPASSWORD or in ~/.pgpass"
            else:
                action = "check that the server runs, and the host, port, user, password and name in database=URL"
            raise StorageError(f"no connection to the database {self.name}: {reason}", action) from error


@cache  # Alembic imports every migration to find it.
def newest_revision() -> str:
    """Return the schema revision of this version of magicid, such as `0012`."""
    return str(ScriptDirectory(str(_MIGRATIONS)).get_current_head())


def create_or_upgrade(connection: sa.Connection) -> None:
    """Bring the tables to `newest_revision` in the caller's transaction, unless they are newer."""
    config = Config()
    config.set_main_option("script_location", str(_MIGRATIONS).replace("%", "%%"))
    config.attributes["connection"] = connection
    with _alembic_lock:
        revision = MigrationContext.configure(connection).get_current_revision()
        if revision is None:
            metadata.create_all(connection, checkfirst=False)
            command.stamp(config, "head")
        elif revision < newest_revision():
            command.upgrade(config, "head")


def _create_engine(url: sa.URL, defaults: dict[str, Any], **options: Any) -> sa.Engine:
    """Create an engine whose driver gets those of the `defaults` that the URL does not set."""
    arguments = {name: value for name, value in defaults.items() if name not in url.query}
    # Without hide_parameters an error's text would quote prompts.
    return sa.create_engine(url, connect_args=arguments, hide_parameters=True, **options)


def _postgres_engine(url: sa.URL, limits: TimeLimits) -> sa.Engine:
    defaults = {"connect_timeout": math.ceil(limits.connect_s), **KEEPALIVES}
    engine = _create_engine(url, defaults, pool_pre_ping=True, pool_timeout=limits.pool_s)
    limit_transactions(engine, limits)
    if engine.driver == "psycopg":
        from serve.postgres.connections import limit_connections  # psycopg is an optional dependency.

        limit_connections(engine, limits)
    return engine


def _sqlite_engine(url: sa.URL) -> sa.Engine:
    engine = _create_engine(url, {"timeout": _BUSY_S})
    sa.event.listen(engine, "connect", _set_up_sqlite)
    sa.event.listen(engine, "begin", _begin_sqlite)
    return engine


def _set_up_sqlite(connection: sqlite3.Connection, _record: object) -> None:
    connection.isolation_level = None  # Begin transactions explicitly instead of at the first write.
    with suppress(sqlite3.OperationalError):  # The file is locked while another process switches it to WAL.
        connection.execute("pragma journal_mode = wal")
    connection.execute("pragma synchronous = full")  # An acknowledged write survives a power cut.
    connection.execute("pragma foreign_keys = on")
    connection.execute("pragma secure_delete = on")  # Deleted rows, which may hold a face, are overwritten.


def _begin_sqlite(connection: sa.Connection) -> None:
    options = connection.get_execution_options()
    query_only = options.get("rejects_writes", False)
    if connection.info.get("query_only", False) != query_only:  # The pragma discards all prepared statements.
        connection.exec_driver_sql(f"pragma query_only = {query_only}")
        connection.info["query_only"] = query_only
    # A transaction that starts as a reader and then writes could fail with "database is locked" instead of waiting.
    connection.exec_driver_sql("begin" if options.get("read_only") else "begin immediate")
