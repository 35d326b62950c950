"""Makes psycopg's connections give up on a silent server, and leave a server that has become a standby.

TCP keepalives are not enough, because a pooler acknowledges every packet while the database behind it is silent.
"""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack
from typing import Any, cast

import psycopg
import sqlalchemy as sa
from psycopg.abc import PQGen
from psycopg.pq import TransactionStatus

from serve.postgres.limits import KEEPALIVES, STATEMENT_LIMIT, TimeLimits

_SLOW_FAILURE_S = 1.0  # A refused connection or a wrong password fails sooner, and therefore delays no other request.
# These settings free the idle connections of a lost host. A pooler reports an invented process id, so its shared
# sessions stay unchanged.
_SET_SERVER_KEEPALIVES = "select {} where pg_backend_pid() = %s".format(
    ", ".join(f"set_config('tcp_{name.removeprefix('tcp_')}', '{value}', false)" for name, value in KEEPALIVES.items())
)


def limit_connections(engine: sa.Engine, limits: TimeLimits) -> None:
    """Make the engine raise OperationalError instead of waiting for a silent server, and follow a failover."""
    sa.event.listen(engine, "do_connect", _Connector(limits).connect)

    @sa.event.listens_for(engine, "begin", insert=True)
    def set_response_limit(connection: sa.Connection) -> None:
        statement_s = connection.get_execution_options().get(STATEMENT_LIMIT, limits.statement_s)
        cast(_Connection, connection.connection.driver_connection).transaction_silence_s = statement_s + limits.grace_s

    @sa.event.listens_for(engine, "handle_error")
    def leave_standby(context: sa.engine.ExceptionContext) -> None:
        # A standby passes every ping. A disconnect renews the whole pool, and PgBouncer also closes a server connection
        # that its client left within a transaction. Reads are not refused, so that a backup can use a standby.
        if isinstance(context.original_exception, psycopg.errors.ReadOnlySqlTransaction):
            context.is_disconnect = True


class _Connection(psycopg.Connection[Any]):
    """A connection that closes when an operation transfers nothing for too long. psycopg has no such setting."""

    idle_silence_s: float
    transaction_silence_s: float

    def wait[Result](self, gen: PQGen[Result], *args: Any, **kwargs: Any) -> Result:
        is_idle = self.pgconn.transaction_status == TransactionStatus.IDLE
        limit_s = self.idle_silence_s if is_idle else self.transaction_silence_s
        try:
            return super().wait(_until_silent(gen, limit_s), *args, **kwargs)
        except TimeoutError:
            self.close()
            raise psycopg.OperationalError(f"the server did not respond within {limit_s:g} s") from None


def _until_silent[Result](operation: PQGen[Result], limit_s: float) -> PQGen[Result]:
    """Run one of psycopg's operations, and raise TimeoutError once its socket has not been ready for `limit_s`."""
    try:
        awaited = next(operation)
        last_ready = time.monotonic()
        while True:
            ready = yield awaited  # psycopg resumes the generator ten times a second, even without an event.
            awaited = operation.send(ready)
            if ready:
                last_ready = time.monotonic()
            elif time.monotonic() - last_ready > limit_s:
                raise TimeoutError
    except StopIteration as end:
        return cast(Result, end.value)


class _Connector:
    """Opens connections. While the server is silent, one thread at a time waits for it, and the others fail at once.

    Requests would otherwise arrive faster than they time out, and queue for the API's threads without a limit.
    """

    def __init__(self, limits: TimeLimits) -> None:
        self._limits = limits
        self._is_silent = False
        self._probing = threading.Lock()

    def connect(self, _dialect: object, _record: object, args: list[Any], options: dict[str, Any]) -> _Connection:
        with ExitStack() as stack:
            if self._is_silent:
                if not self._probing.acquire(blocking=False):
                    raise psycopg.OperationalError("the server did not respond to the last attempt")
                stack.callback(self._probing.release)
            started = time.monotonic()
            try:
                connection = self._open(args, options)
            except psycopg.OperationalError:
                self._is_silent = time.monotonic() - started > _SLOW_FAILURE_S
                raise
            self._is_silent = False
            return connection

    def _open(self, args: list[Any], options: dict[str, Any]) -> _Connection:
        connection = _Connection.connect(*args, **options)
        connection.prepare_threshold = None  # A pooler may give each transaction another server connection.
        connection.idle_silence_s = connection.transaction_silence_s = self._limits.connect_s
        try:  # A pooler accepts clients without its database, so only this statement proves that the server responds.
            connection.autocommit = True
            connection.execute(_SET_SERVER_KEEPALIVES, [connection.info.backend_pid])
            connection.autocommit = False
        except psycopg.Error:
            connection.close()
            raise
        return connection
