"""The manual's table of time limits agrees with the code, and the limits keep their promises."""

from __future__ import annotations

import re
from pathlib import Path

from magicid import recipe
from magicid.runs import lock
from magicid.storage import _silence
from ray_jobs import check
from ray_jobs.runtime import trials
from ray_jobs.training import worker_loop
from serve import database, readiness
from serve.postgres.limits import LIMITS
from serve.replica import worker
from serve.settings import ServeSettings

PAGE = Path(__file__).parent.parent / "docs/time-limits.md"
STALLED_S = LIMITS.statement_s + LIMITS.grace_s + LIMITS.sweep_s
LOST_LOCK_S = max(STALLED_S, LIMITS.statement_s + LIMITS.idle_s)


def test_the_table_lists_the_limits_of_the_code():
    rows = re.findall(r"^\| (.+?) \| (\d+) \|", PAGE.read_text(), re.M)
    assert {wait.strip("*"): int(seconds) for wait, seconds in rows} == {
        "A PostgreSQL transaction pauses": LIMITS.idle_s,
        "A statement waits for a lock": LIMITS.lock_s,
        "A statement runs": LIMITS.statement_s,
        "A migration's statement runs": LIMITS.migration_s,
        "A statement or its result stalls in transit": STALLED_S,
        "A lost process keeps its database locks": LOST_LOCK_S,
        "PostgreSQL ignores a new connection or a ping": LIMITS.connect_s,
        "PostgreSQL is silent during a transaction": LIMITS.statement_s + LIMITS.grace_s,
        "All of a process's connections are in use": LIMITS.pool_s,
        "A SQLite writer waits for another": database._BUSY_S,
        "An S3 or GCS request transfers nothing": _silence.SILENCE_S,
        "S3 or GCS ignores every attempt": _silence.SILENCE_S * _silence.ATTEMPTS,
        "Calls to that store fail at once": _silence.FAIL_FAST_S,
        "The holder of a run's lock is silent": lock.LEASE_S,
        "A driver is silent (`fleet.lease_s`)": recipe.load("wan-480p").fleet.lease_s,
        "A replica is silent (`lease_s`)": ServeSettings.model_fields["lease_s"].default,
        "A readiness check hangs": readiness.TIME_LIMIT_S,
        "The readiness check of moderation hangs": readiness._PROBE_LIMIT_S,
        "A replica's heartbeat hangs": worker.STALLED_S,
        "A worker or a replica loads its models (`fleet.load_limit_s`)": recipe.load("wan-480p").fleet.load_limit_s,
        "A replica's GPU call runs (`fleet.clip_limit_s`)": recipe.load("wan-480p").fleet.clip_limit_s,
        "A failed item waits for a GPU that the job does not have": trials.GPU_WAIT_S,
        "Training ranks wait for their first exchange": worker_loop.CONNECT_S,
        "`magicid check` waits for a node": check.WAIT_S,
    }


def test_no_lock_outlives_its_process_by_a_minute():
    assert max(LOST_LOCK_S, 2 * lock.LEASE_S) < 60  # With a wrong clock, a process waits for two of the run's leases.
    assert LIMITS.lock_s < LIMITS.idle_s
