"""The server's database: tables, transactions and migrations. Use SQLite on one node and PostgreSQL on several.

All state that must outlive a process is stored here, because a replica, the API or the dispatcher may die at any time.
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
_CLOCK_S = 10  # Seconds for which a process extrapolates the database's clock before reading it again.
_BUSY_S = 30  # Seconds that a SQLite writer waits for another writer. Transactions take milliseconds.
_alembic_lock = threading.Lock()  # Alembic keeps its context in module globals.

# Errors of a temporary outage: the database is unreachable, full or a standby, or it has no free connection.
UNAVAILABLE_ERRORS = (sa.exc.OperationalError, sa.exc.InternalError, sa.exc.InterfaceError, sa.exc.TimeoutError)
# Without these timeouts, an unreachable host blocks every request for minutes.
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
    # These columns duplicate fields of `target` and `request`, for filtering and sorting.
    sa.Column("identity_id", sa.String),
    sa.Column("owner", sa.String),
    sa.Column("location", sa.String),
    sa.Column("steps", sa.Integer, nullable=False),
    # The job's position in the fair order: the tenant's cost divided by its weight, before and after this job.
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
    # The additional adapters, and the fence of the last claim by a version of magicid that supports them.
    sa.Column("further", sa.JSON(none_as_null=True)),
    sa.Column("further_fence", sa.Integer, nullable=False, server_default="0"),
    # For videos with several people, the fence of the last claim by a version that supports them; otherwise null.
    sa.Column("people_fence", sa.Integer),
    # The same for videos with candidates, require_verified or steering, which were all released together.
    sa.Column("candidates_fence", sa.Integer),
    sa.Column("fast_fence", sa.Integer),  # The same for fast videos.
    sa.Column("safeguards_fence", sa.Integer),  # The same for videos with moderation, a visible label or a `user`.
    sa.Column("end_user", sa.String),
    sa.Column("blocked_category", sa.String),
    sa.Column("client_metadata", sa.JSON(none_as_null=True)),
    sa.Column("metadata_fence", sa.Integer),  # Like `people_fence`, for videos with `metadata`.
    # The `GenerationResult`: which candidate was delivered, and its likeness scores.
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
    sa.CheckConstraint("fast_fence is null or status <> 'in_progress' or fast_fence = fence", name="fast_read"),
    sa.CheckConstraint(
        "safeguards_fence is null or status <> 'in_progress' or safeguards_fence = fence", name="safeguards_read"
    ),
    sa.CheckConstraint(
        "metadata_fence is null or status <> 'in_progress' or metadata_fence = fence", name="metadata_read"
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

# Each tenant's position in the fair order: the highest tags among its claimed jobs.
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
    sa.Column("gpu_seconds_per_month", sa.Double),  # Null means no limit.
    # The rate limiter's token bucket: the number of tokens, and when they were counted.
    sa.Column("tokens", sa.Double, nullable=False),
    sa.Column("tokens_at", sa.Double, nullable=False),
    sa.Column("verifier", sa.Boolean, nullable=False, server_default=sa.false()),
    sa.Column("requires_verification", sa.Boolean, nullable=False, server_default=sa.false()),
    sa.CheckConstraint("weight > 0", name="weight_positive"),
)

# Additional keys of a tenant, such as rotated keys in their grace period. Each is valid until `ends_at`.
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

# Recent attempts of POST /v1/videos that created nothing, so that their retries count as new requests.
rejected_attempts = sa.Table(
    "rejected_attempts",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("tenant", sa.String, sa.ForeignKey("tenants.name", ondelete="CASCADE"), nullable=False),
    sa.Column("body_sha256", sa.String, nullable=False),
    sa.Column("retry_count", sa.Integer, nullable=False),
    sa.Column("expires_at", sa.Double, nullable=False),
    sa.Index("rejected_attempts_of_request", "tenant", "body_sha256"),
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

# These triggers let a connection add entries to the audit log, but not change or remove them.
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
    # Training time is not part of `gpu_seconds`, from which the cost of a video is estimated.
    sa.Column("training_seconds", sa.Double, nullable=False, server_default="0"),
    sa.Column("moderation_blocked", sa.Integer, nullable=False, server_default="0"),
)

# The people who were enrolled over HTTP. `serve.records.enrolment_rows.Enrolment` describes the columns.
enrolments = sa.Table(
    "enrolments",
    metadata,
    sa.Column("identity_id", sa.String, primary_key=True),
    sa.Column("tenant", sa.String, nullable=False),
    sa.Column("name", sa.String, nullable=False),
    sa.Column("name_key", sa.String, nullable=False),  # `name` in lower case
    sa.Column("class_word", sa.String, nullable=False),
    sa.Column("consent_status", sa.String, nullable=False),
    sa.Column("consent", sa.String, nullable=False),
    sa.Column("consent_sequence", sa.Integer, nullable=False),
    sa.Column("webhook_url", sa.String),
    sa.Column("status", sa.String, nullable=False),
    sa.Column("revision", sa.Integer, nullable=False),
    sa.Column("in_queue", sa.Boolean, nullable=False),
    sa.Column("stage", sa.String),
    sa.Column("progress", sa.Integer, nullable=False),
    sa.Column("waiting_for", sa.String),
    sa.Column("error_code", sa.String),
    sa.Column("error_message", sa.String),
    sa.Column("created_at", sa.Double, nullable=False),
    sa.Column("started_at", sa.Double),
    sa.Column("ended_at", sa.Double),
    sa.Column("charged_seconds", sa.Double, nullable=False),
    sa.Column("earlier_seconds", sa.Double, nullable=False),
    sa.Column("attempts", sa.Integer, nullable=False),
    sa.Column("retry_at", sa.Double, nullable=False),
    sa.Column("trained_photos", sa.String),
    sa.Column("block_sequence", sa.Integer, nullable=False, server_default="0"),
    sa.Column("queued_at", sa.Double),
    sa.Column("step", sa.Integer, nullable=False, server_default="0"),
    sa.Column("steps", sa.Integer, nullable=False, server_default="0"),
    sa.Column("hpo_round", sa.Integer, nullable=False, server_default="1"),
    sa.Column("expected_finish", sa.Double),
    sa.Index("enrolments_by_name", "tenant", "name_key", unique=True),
    sa.Index("enrolments_of_tenant", "tenant", "created_at", "identity_id"),
    sa.Index("enrolments_in_queue", "in_queue"),
    sa.Index("enrolments_by_status", "status", "ended_at"),
)

# The accepted photos of enrolled people. The files are in the run directory, at `uri`.
enrolment_photos = sa.Table(
    "enrolment_photos",
    metadata,
    sa.Column("identity_id", sa.String, sa.ForeignKey("enrolments.identity_id", ondelete="CASCADE"), primary_key=True),
    sa.Column("name", sa.String, primary_key=True),
    sa.Column("uri", sa.String, nullable=False),
    sa.Column("sha256", sa.String, nullable=False),
    sa.Column("size", sa.BigInteger, nullable=False),
    sa.Column("caption", sa.String, nullable=False),
    sa.Column("fingerprint", sa.String, nullable=False),
    sa.Column("created_at", sa.Double, nullable=False),
    sa.Column("thumbnail", sa.LargeBinary),  # A JPEG of the head. Earlier versions leave it null.
)

# A verifier's attestation that an enrolled person is an adult. The selfie is in the run directory, at `uri`.
attestations = sa.Table(
    "attestations",
    metadata,
    sa.Column("identity_id", sa.String, sa.ForeignKey("enrolments.identity_id", ondelete="CASCADE"), primary_key=True),
    sa.Column("verifier", sa.String, nullable=False),
    sa.Column("reference", sa.String, nullable=False),
    sa.Column("uri", sa.String, nullable=False),
    sa.Column("fingerprint", sa.String, nullable=False),
    sa.Column("min_similarity", sa.Double, nullable=False),
    sa.Column("created_at", sa.Double, nullable=False),
)

# Hashes by which a recreated identity is recognised (see `magicid.people.blocks`), and the hash of the identity that
# each came from. They outlive the identity, so that a deletion does not evade a block.
enrolment_hashes = sa.Table(
    "enrolment_hashes",
    metadata,
    sa.Column("hash", sa.String, primary_key=True),
    sa.Column("id_hash", sa.String, primary_key=True),
)

# The GPU time that was charged for each deleted enrolment. The job reports the final total after that row is gone.
final_charges = sa.Table(
    "final_charges",
    metadata,
    sa.Column("id_hash", sa.String, primary_key=True),
    sa.Column("tenant", sa.String, nullable=False),
    sa.Column("charged_seconds", sa.Double, nullable=False),
)

# The deletions that were accepted over HTTP and are not yet carried out (see `serve.deletion`).
deletion_requests = sa.Table(
    "deletion_requests",
    metadata,
    sa.Column("identity_id", sa.String, primary_key=True),
    sa.Column("name", sa.String, nullable=False),
    sa.Column("owners", sa.JSON, nullable=False),
    sa.Column("tenant", sa.String, nullable=False),
    sa.Column("request_id", sa.String, nullable=False),
    sa.Column("requested_at", sa.Double, nullable=False),
)

# Per adapter version and tenant: the videos that were compared with the person's photos, and those that were verified.
verified = sa.Table(
    "verified",
    metadata,
    sa.Column("identity_id", sa.String, primary_key=True),
    sa.Column("version", sa.String, primary_key=True),
    sa.Column("tenant", sa.String, primary_key=True),
    sa.Column("videos", sa.Integer, nullable=False),
    sa.Column("verified", sa.Integer, nullable=False),
)

# Signing secrets that the server's processes share. The first process that needs a secret creates it.
secrets = sa.Table(
    "secrets",
    metadata,
    sa.Column("name", sa.String, primary_key=True),
    sa.Column("value", sa.LargeBinary, nullable=False),
)

# Webhooks that are not yet delivered. Each row is written in the transaction that ends its video or training.
# For a training, `job_id` holds the identity's id.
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

    def __init__(self, url: str) -> None:
        """Create the pool without connecting. Raises StorageError if SQLAlchemy cannot open the URL."""
        try:
            parsed = sa.make_url(url)
            self.is_sqlite = parsed.get_backend_name() == "sqlite"
            defaults = {"timeout": _BUSY_S} if self.is_sqlite else _POSTGRES
            connect = {name: value for name, value in defaults.items() if name not in parsed.query}
            options: dict[str, Any] = {"connect_args": connect}
            # Without hide_parameters an error's text would quote prompts.
            self.engine = sa.create_engine(parsed, hide_parameters=True, pool_pre_ping=not self.is_sqlite, **options)
        except (sa.exc.ArgumentError, sa.exc.NoSuchModuleError, ImportError) as error:
            raise StorageError(
                "the database's URL is not one that SQLAlchemy can open",  # The URL may contain a password.
                "use sqlite:///PATH or postgresql+psycopg://USER:PASSWORD@HOST/NAME",
            ) from error
        self.name = parsed.render_as_string(hide_password=True).split("?")[0]  # Safe to show.
        self._monotonic_at_0, self._clock_until = 0.0, float("-inf")
        self.file = Path(parsed.database) if self.is_sqlite and parsed.database else None
        if self.is_sqlite:
            if self.file:
                self.file.parent.mkdir(parents=True, exist_ok=True)
            sa.event.listen(self.engine, "connect", _set_up_sqlite)
            sa.event.listen(self.engine, "begin", _begin_sqlite)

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
        """Open a read-write transaction, which is committed on exit or rolled back on an exception."""
        with self._connect() as connection, connection.begin():
            self._sync_clock(connection)
            yield connection

    @contextmanager
    def reading(self) -> Iterator[sa.Connection]:
        """Open a read-only transaction, which does not wait for writers."""
        with self._connect() as connection:
            connection = connection.execution_options(read_only=True)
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

    def migrate(self) -> None:
        """Create the tables or upgrade them from an earlier version. Several processes may call this at once.

        If a newer release of magicid has already migrated the tables, they are left unchanged. This release can still
        use them, because migrations only add to the schema.

        Raises:
            StorageError: The database is unavailable, or the tables cannot be created.
        """
        try:
            with self.session() as connection:
                self.exclusively(connection, "migrate")
                create_or_upgrade(connection)
        except (sa.exc.SQLAlchemyError, CommandError) as error:
            raise StorageError(
                f"the tables of {self.name} cannot be created: {outage_reason(error) or type(error).__name__}",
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
                f"no connection to the database {self.name}: {outage_reason(error)}",
                "check that it runs and that its folder is writable",
            ) from error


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
        elif revision <= newest_revision():
            command.upgrade(config, "head")


def _set_up_sqlite(connection: sqlite3.Connection, _record: object) -> None:
    connection.isolation_level = None  # Begin transactions explicitly instead of at the first write.
    with suppress(sqlite3.OperationalError):  # The file is locked while another process switches it to WAL.
        connection.execute("pragma journal_mode = wal")
    connection.execute("pragma synchronous = full")  # An acknowledged write survives a power cut.
    connection.execute("pragma foreign_keys = on")


def _begin_sqlite(connection: sa.Connection) -> None:
    # A transaction that starts as a reader and then writes could fail with "database is locked" instead of waiting.
    read_only = connection.get_execution_options().get("read_only", False)
    connection.exec_driver_sql("begin" if read_only else "begin immediate")
