"""The time limits for PostgreSQL, which docs/time-limits.md lists."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class TimeLimits:
    """Time limits in seconds. A lost client keeps its locks for at most `statement_s + idle_s`.

    Attributes:
        idle_s: The pause between two statements of a transaction.
        lock_s: The wait for a lock. It is below `idle_s`, so that a lost host's waiting transactions fail instead of
            inheriting the lock from each other.
        statement_s: The duration of a statement.
        migration_s: The duration of a migration's statement, which may index a large table.
        grace_s: The time by which a response may miss its statement's limit before the connection counts as silent.
        connect_s: The wait for a new connection, or for a response outside a transaction.
        pool_s: The wait for a free connection of this process.
        sweep_s: The interval at which a process looks for transactions that stalled in the middle of a statement.
    """

    idle_s: float = 20
    lock_s: float = 10
    statement_s: float = 30
    migration_s: float = 3600
    grace_s: float = 5
    connect_s: float = 10
    pool_s: float = 20
    sweep_s: float = 10


LIMITS = TimeLimits()
# Both ends of a connection use these. With Linux's defaults, an end notices a lost peer only after two hours.
KEEPALIVES = {"keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 3, "tcp_user_timeout": 20_000}
STATEMENT_LIMIT = "statement_limit_s"  # The execution option that replaces `statement_s` for a connection.
