"""The endpoint's records: tables, transactions and migrations, on SQLite for one node and PostgreSQL for several.

Nothing that must outlive a process is kept elsewhere: a replica, the API or the dispatcher may die at any time.
"""

from __future__ import annotations

import math
import sqlite3
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from alembic import command
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory
from alembic.util import CommandError

from magicid.errors import StorageError

_MIGRATIONS = Path(__file__).parent / "migrations"
_CLOCK_S = 10  # for which a process reckons the database's time by itself
_BUSY_S = 30  # a writer of SQLite waits this long for another; transactions take milliseconds
_alembic_lock = threading.Lock()  # alembic keeps its context in module globals

# What a database says that cannot now and may soon: it is away, full, a standby, or has no connection free.
UNAVAILABLE_ERRORS = (sa.exc.OperationalError, sa.exc.InternalError, sa.exc.InterfaceError, sa.exc.TimeoutError)
# Without these a host that is gone holds every request for minutes.
_POSTGRES = {"connect_timeout": 10, "keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 3}
_POSTGRES |= {"tcp_user_timeout": 20_000}  # ms

metadata = sa.MetaData()

jobs = sa.Table(
    "jobs",
    metadata,
    sa.Column("id", sa.String, primary_key=True),
    sa.Column("tenant", sa.String, nullable=False),
    sa.Column("request_id", sa.String, nullable=False),
    sa.Column("dedupe_key", sa.String, nullable=False),
    sa.Column("target", sa.JSON, nullable=False),
    sa.Column("request", sa.JSON, nullable=False),
    # Copies out of target and request, to search and sort by.
    sa.Column("identity_id", sa.String),
    sa.Column("owner", sa.String),
    sa.Column("location", sa.String),
    sa.Column("steps", sa.Integer, nullable=False),
    # Where the job stands in the fair order: claimed steps / weight before it, and with it.
    sa.Column("start_tag", sa.Double, nullable=False),
    sa.Column("finish_tag", sa.Double, nullable=False),
    sa.Column("status", sa.String, nullable=False),
    sa.Column("progress", sa.Integer, nullable=False),
    sa.Column("attempt", sa.Integer, nullable=False),
    sa.Column("fence", sa.Integer, nullable=False),
    sa.Column("created_at", sa.Double, nullable=False),
    sa.Column("started_at", sa.Double),
    sa.Column("completed_at", sa.Double),
    sa.Column("expires_at", sa.Double),
    sa.Column("worker", sa.String),
    sa.Column("lease_until", sa.Double),
    sa.Column("cancel_requested", sa.Boolean, nullable=False),
    sa.Column("error_code", sa.String),
    sa.Column("error_message", sa.String),
    sa.Column("video_uri", sa.String),
    sa.Column("video_sha256", sa.String),
    sa.Column("webhook_url", sa.String),
    sa.Column("takes", sa.Integer, nullable=False, server_default="1"),
    # The adapters beside the target's, and the fence of the last claim by a version that reads them.
    sa.Column("further", sa.JSON(none_as_null=True)),
    sa.Column("further_fence", sa.Integer, nullable=False, server_default="0"),
    # Of videos that show several people, the fence of the last claim by a version that makes them; null for all others.
    sa.Column("people_fence", sa.Integer),
    # The same for videos with candidates, require_verified or steering, which were all released together.
    sa.Column("candidates_fence", sa.Integer),
    # Which clip was delivered, and how much it is its people.
    sa.Column("made", sa.JSON(none_as_null=True)),
    sa.CheckConstraint("status in ('queued', 'in_progress', 'completed', 'failed')", name="status_known"),
    sa.CheckConstraint("progress between 0 and 100", name="progress_in_per_cent"),
    sa.CheckConstraint(
        "further is null or status <> 'in_progress' or further_fence = fence", name="further_adapters_read"
    ),
    sa.CheckConstraint("people_fence is null or status <> 'in_progress' or people_fence = fence", name="people_read"),
    sa.CheckConstraint(
        "candidates_fence is null or status <> 'in_progress' or candidates_fence = fence", name="candidates_read"
    ),
    sa.Index("jobs_fair_order", "status", "start_tag", "created_at", "id"),
    sa.Index("jobs_of_tenant", "tenant", "created_at", "id"),
    sa.Index("jobs_by_age", "created_at", "id"),
    sa.Index("jobs_open_of_tenant", "tenant", "status", "finish_tag"),
    sa.Index("jobs_dedupe", "tenant", "dedupe_key", "created_at"),
    sa.Index("jobs_of_identity", "identity_id", "owner"),
    sa.Index("jobs_completed_at", "completed_at"),
    sa.Index("jobs_expires_at", "expires_at"),
)

# What each tenant has been given: tags of the furthest job that was claimed.
shares = sa.Table(
    "shares",
    metadata,
    sa.Column("tenant", sa.String, primary_key=True),
    sa.Column("start_tag", sa.Double, nullable=False),
    sa.Column("finish_tag", sa.Double, nullable=False),
)

tenants = sa.Table(
    "tenants",
    metadata,
    sa.Column("name", sa.String, primary_key=True),
    sa.Column("key_prefix", sa.String, nullable=False, index=True),
    sa.Column("key_salt", sa.LargeBinary, nullable=False),
    sa.Column("key_hash", sa.LargeBinary, nullable=False),
    sa.Column("admin", sa.Boolean, nullable=False),
    sa.Column("weight", sa.Double, nullable=False),
    sa.Column("max_open", sa.Integer, nullable=False),
    sa.Column("requests_per_minute", sa.Integer, nullable=False),
    sa.Column("gpu_seconds_per_month", sa.Double),  # null: no bound
    # The token bucket: how many requests it held, and when.
    sa.Column("tokens", sa.Double, nullable=False),
    sa.Column("tokens_at", sa.Double, nullable=False),
    sa.CheckConstraint("weight > 0", name="weight_positive"),
)

# Keys that were replaced and still open their tenant for a while.
former_keys = sa.Table(
    "former_keys",
    metadata,
    sa.Column("key_hash", sa.LargeBinary, primary_key=True),
    sa.Column("key_prefix", sa.String, nullable=False, index=True),
    sa.Column("key_salt", sa.LargeBinary, nullable=False),
    sa.Column("tenant", sa.String, sa.ForeignKey("tenants.name", ondelete="CASCADE"), nullable=False, index=True),
    sa.Column("ends_at", sa.Double, nullable=False),
)

# Keys that were rotated, or whose tenant was removed. The rows are permanent, so that no restart accepts a key again.
retired_keys = sa.Table(
    "retired_keys",
    metadata,
    sa.Column("key_hash", sa.LargeBinary, primary_key=True),
    sa.Column("key_prefix", sa.String, nullable=False, index=True),
    sa.Column("key_salt", sa.LargeBinary, nullable=False),
)

grants = sa.Table(
    "grants",
    metadata,
    sa.Column("tenant", sa.String, sa.ForeignKey("tenants.name", ondelete="CASCADE"), primary_key=True),
    sa.Column("identity_id", sa.String, primary_key=True),
)

audit = sa.Table(
    "audit",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("at", sa.Double, nullable=False),
    sa.Column("action", sa.String, nullable=False),
    sa.Column("tenant", sa.String),
    sa.Column("request_id", sa.String),
    sa.Column("subject", sa.String, nullable=False),
    sa.Column("detail", sa.JSON, nullable=False),
    sa.Index("audit_of_subject", "subject", "id"),
)

# Whoever holds the connection may add lines to the audit log, and neither change nor remove one.
_APPEND_ONLY = {
    "sqlite": [
        f"create trigger audit_no_{verb} before {verb} on audit"
        " begin select raise(abort, 'the audit log is append-only'); end"
        for verb in ("update", "delete")
    ],
    "postgresql": [
        "create function audit_is_append_only() returns trigger language plpgsql as"
        " $$ begin raise exception 'the audit log is append-only'; end $$",
        "create trigger audit_append_only before update or delete or truncate on audit"
        " for each statement execute function audit_is_append_only()",
    ],
}
for _dialect, _statements in _APPEND_ONLY.items():
    for _statement in _statements:
        sa.event.listen(audit, "after_create", sa.DDL(_statement).execute_if(dialect=_dialect))

# Each tenant's completed videos and GPU time, by UTC day.
usage = sa.Table(
    "usage",
    metadata,
    sa.Column("tenant", sa.String, primary_key=True),
    sa.Column("day", sa.Date, primary_key=True),
    sa.Column("videos", sa.Integer, nullable=False),
    sa.Column("gpu_seconds", sa.Double, nullable=False),
    # The sum of `VideoRequest.work` over the clips of the completed videos. Earlier versions leave it at 0.
    sa.Column("work", sa.Double, nullable=False, server_default="0"),
)

# How many finished videos of a tenant were compared with a person's photos, and how many of them were verified.
verified = sa.Table(
    "verified",
    metadata,
    sa.Column("identity_id", sa.String, primary_key=True),
    sa.Column("version", sa.String, primary_key=True),
    sa.Column("tenant", sa.String, primary_key=True),
    sa.Column("videos", sa.Integer, nullable=False),
    sa.Column("verified", sa.Integer, nullable=False),
)

# What the endpoint's processes sign with, made by the first that needs it.
secrets = sa.Table(
    "secrets",
    metadata,
    sa.Column("name", sa.String, primary_key=True),
    sa.Column("value", sa.LargeBinary, nullable=False),
)

# Webhooks still to be delivered; written in the transaction that ends the job.
outbox = sa.Table(
    "outbox",
    metadata,
    sa.Column("id", sa.String, primary_key=True),
    sa.Column("job_id", sa.String, nullable=False, index=True),
    sa.Column("url", sa.String, nullable=False),
    sa.Column("body", sa.String, nullable=False),
    sa.Column("attempts", sa.Integer, nullable=False),
    sa.Column("due_at", sa.Double, nullable=False, index=True),
)


def outage_reason(error: BaseException) -> str:
    """Why a database cannot, as itself says it: one line, which quotes nothing of a statement. Else empty."""
    if not isinstance(error, UNAVAILABLE_ERRORS):
        return ""
    said = str(getattr(error, "orig", None) or error).strip()
    return said.splitlines()[0] if said else type(error).__name__


class Database:
    """One database, by its SQLAlchemy URL (`sqlite:///path` or `postgresql+psycopg://...`); for threads to share.

    A process makes its own: connections do not travel.
    """

    def __init__(self, url: str) -> None:
        """Raises StorageError: not such a URL."""
        try:
            parsed = sa.make_url(url)
            self.is_sqlite = parsed.get_backend_name() == "sqlite"
            usual = {"timeout": _BUSY_S} if self.is_sqlite else _POSTGRES
            connect = {name: value for name, value in usual.items() if name not in parsed.query}
            options: dict[str, Any] = {"connect_args": connect}
            # Without hide_parameters an error's text would quote prompts.
            self.engine = sa.create_engine(parsed, hide_parameters=True, pool_pre_ping=not self.is_sqlite, **options)
        except (sa.exc.ArgumentError, sa.exc.NoSuchModuleError, ImportError) as error:
            raise StorageError(
                "the database's URL is not one that SQLAlchemy can open",  # the URL itself may hold a password
                "use sqlite:///PATH or postgresql+psycopg://USER:PASSWORD@HOST/NAME",
            ) from error
        self._name = parsed.render_as_string(hide_password=True).split("?")[0]
        self._monotonic_at_0, self._clock_until = 0.0, float("-inf")
        self.file = Path(parsed.database) if self.is_sqlite and parsed.database else None
        if self.is_sqlite:
            if self.file:
                self.file.parent.mkdir(parents=True, exist_ok=True)
            sa.event.listen(self.engine, "connect", _set_up_sqlite)
            sa.event.listen(self.engine, "begin", _begin_sqlite)

    def clock(self) -> float:
        """Unix seconds by the database's own clock: those of the machines that share it may differ."""
        if self.is_sqlite:
            return time.time()
        if math.isinf(self._clock_until):
            with self.reading():  # which looks at it
                pass
        return time.monotonic() - self._monotonic_at_0

    def _look_at_clock(self, connection: sa.Connection) -> None:
        if not self.is_sqlite and time.monotonic() > self._clock_until:
            now = connection.execute(sa.select(sa.extract("epoch", sa.func.clock_timestamp()))).scalar_one()
            self._monotonic_at_0 = time.monotonic() - float(now)
            self._clock_until = time.monotonic() + _CLOCK_S

    @contextmanager
    def session(self) -> Iterator[sa.Connection]:
        """A connection inside a transaction that may write: committed at the end, rolled back on an exception."""
        with self._connect() as connection, connection.begin():
            self._look_at_clock(connection)
            yield connection

    @contextmanager
    def reading(self) -> Iterator[sa.Connection]:
        """The same for statements that only read: waits for no writer."""
        with self._connect() as connection:
            connection = connection.execution_options(read_only=True)
            with connection.begin():
                self._look_at_clock(connection)
                yield connection

    def exclusively(self, connection: sa.Connection, purpose: str) -> None:
        """Let one transaction at a time go on for this purpose, until its end."""
        if not self.is_sqlite:  # there, a writer is alone already
            connection.execute(sa.select(sa.func.pg_advisory_xact_lock(sa.func.hashtext(f"magicid {purpose}"))))

    def check_writable(self) -> None:
        """Write what is there once more. Raises StorageError or SQLAlchemy's error: nothing can be written."""
        with self.session() as connection:
            connection.exec_driver_sql("update alembic_version set version_num = version_num")

    def migrate(self) -> None:
        """Make the tables, or upgrade those of an earlier version; safe when several processes do so at once.

        Those of a later version are left as they are: migrations only add, so this one finds all that it uses.

        Raises StorageError.
        """
        config = Config()
        config.set_main_option("script_location", str(_MIGRATIONS).replace("%", "%%"))
        try:
            with _alembic_lock, self.session() as connection:
                self.exclusively(connection, "migrate")
                config.attributes["connection"] = connection
                there = MigrationContext.configure(connection).get_current_revision()
                if there is None:
                    metadata.create_all(connection, checkfirst=False)
                    command.stamp(config, "head")
                elif there <= str(ScriptDirectory.from_config(config).get_current_head()):
                    command.upgrade(config, "head")
        except (sa.exc.SQLAlchemyError, CommandError) as error:
            raise StorageError(
                f"the tables of {self._name} cannot be made: {outage_reason(error) or type(error).__name__}",
                "check that its user may create tables",
            ) from error

    def close(self) -> None:
        """Close the pooled connections."""
        self.engine.dispose()

    def _connect(self) -> sa.Connection:
        try:
            return self.engine.connect()
        except sa.exc.OperationalError as error:
            raise StorageError(
                f"no connection to the database {self._name}: {outage_reason(error)}",
                "check that it runs and that its folder is writable",
            ) from error


def _set_up_sqlite(connection: sqlite3.Connection, _record: object) -> None:
    connection.isolation_level = None  # transactions begin where we say, not at the first write
    with suppress(sqlite3.OperationalError):  # locked: another process is switching this very file
        connection.execute("pragma journal_mode = wal")
    connection.execute("pragma synchronous = full")  # a record that was answered for survives a power cut
    connection.execute("pragma foreign_keys = on")


def _begin_sqlite(connection: sa.Connection) -> None:
    # A writer that began as a reader could fail half-way ("database is locked") instead of waiting its turn.
    read_only = connection.get_execution_options().get("read_only", False)
    connection.exec_driver_sql("begin" if read_only else "begin immediate")
