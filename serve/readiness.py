"""Readiness checks that explain why videos cannot be accepted or generated.

The results appear in /readyz, /metrics and the log.
"""

from __future__ import annotations

import logging
import math
import shutil
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from fsspec.implementations.local import LocalFileSystem

from magicid.errors import CERTIFICATE_EXPIRED, STAMPS_LIMITED, ModerationUnavailable, SigningUnavailable, StorageError
from magicid.storage import check_writable, open_fs
from serve.database import UNAVAILABLE_ERRORS, Database, outage_reason
from serve.records.queue_statistics import open_work

if TYPE_CHECKING:
    from magicid.adapters.provenance import Signer

DATABASE = "database"
CLIPS = "clips"
MACHINE = "machine"
MODEL = "model"
MODERATION = "moderation"
MODERATION_BACKLOG = "moderation_backlog"
TIMESTAMP_AUTHORITY = "timestamp_authority"
CLUSTER = "cluster"
NODE_RELEASE = "node_release"
NODE_MODEL = "node_model"
NODE_CERTIFICATE = "node_certificate"
NODE_DATABASE = "node_database"
NODE_CLIPS = "node_clips"
NODE_RUN = "node_run"
NODE_FAILURES = {
    NODE_RELEASE: "a node takes no work, because it has another release of magicid",
    NODE_MODEL: "a node takes no work, because it lacks a model or has other weights than the run or the other nodes",
    NODE_CERTIFICATE: "a node takes no work, because it cannot use the signing certificate",
    NODE_DATABASE: "a node takes no work, because it does not reach the API's database; several nodes need PostgreSQL",
    NODE_CLIPS: "a node takes no work, because it does not share the API's clip storage or cannot write there",
    NODE_RUN: "a node takes no work, because it does not share the API's run directory",
}
SIGNING_FAILURES = {
    CERTIFICATE_EXPIRED: "videos stay queued until the expired signing certificate is renewed",
    TIMESTAMP_AUTHORITY: "videos wait, because the time-stamp authority is unavailable",
}
FAILURE_DESCRIPTIONS = {  # These texts are public. The exact cause may name folders and hosts, so it is only logged.
    DATABASE: "videos cannot be accepted: the database is unavailable or its disk is full",
    CLIPS: "finished videos cannot be stored: their storage is unavailable or full",
    MACHINE: "no machine has the resources that a replica needs, such as a free GPU",
    MODEL: "no replica can start: the video model cannot be loaded",
    MODERATION: "videos cannot be accepted or delivered: moderation is unavailable",
    MODERATION_BACKLOG: "videos are delayed: a finished clip has waited more than a minute for moderation",
    CLUSTER: "the state of the replicas is unknown: Ray Serve does not respond",
    **SIGNING_FAILURES,
    **NODE_FAILURES,
}
TIME_LIMIT_S = 20.0  # A check that has not finished after this time counts as failed.
_PROBE_LIMIT_S = 150.0  # Moderation has its own limit of two minutes, whose error says more.
# The free disk space that the database and the clips need. A disk is full for clips once the next clip does not fit.
_DATABASE_FREE_BYTES = 1 << 20
_CLIP_FREE_BYTES = 64 << 20
# Seconds for which a result is cached. Object stores charge for each request.
_LOCAL_S = 5.0
_REMOTE_S = 60.0
# Seconds between probes of moderation or time stamps, normally and after a failure. They count against a quota.
_PROBE_S = 300.0
_PROBE_AFTER_FAILURE_S = 30.0
_BACKLOG_S = 60.0
_SHORT_PAUSE_S = 30.0
_BACKGROUND_WAIT_S = 2.0  # This is well below the 10 s after which Prometheus gives up on /metrics.

_log = logging.getLogger("magicid.serve")


@dataclass(frozen=True)
class EngineStatus:
    """The state of the engine replicas according to Ray Serve.

    Attributes:
        alive: The number of replicas that have loaded the model.
        failure: The reason why no replica can start, such as MACHINE or MODEL; empty if no problem is known.
        message: Ray Serve's status message about the failure.
        node_failures: The failed node checks of all deployments, with their causes.
    """

    alive: int
    failure: str = ""
    message: str = ""
    node_failures: Mapping[str, str] = field(default_factory=dict)


class BackgroundCheck[Result]:
    """Runs a check that may hang in a thread, at most every `interval_s` seconds. Thread-safe.

    Args:
        initial: The result until the first check ends.
        overdue: The result while a check has been running for more than `limit_s` seconds.
    """

    def __init__(
        self, check: Callable[[], Result], interval_s: float, limit_s: float, *, initial: Result, overdue: Result
    ) -> None:
        self.interval_s = interval_s
        self._check = check
        self._limit_s = limit_s
        self._overdue = overdue
        self._lock = threading.Lock()
        self._started = -math.inf
        self._latest: Future[Result] = Future()
        self._latest.set_result(initial)
        self._previous = self._latest

    def start_if_due(self) -> Future[Result] | None:
        """Start the check and return its future, unless it is running or its result is recent."""
        with self._lock:
            if not self._latest.done() or time.monotonic() < self._started + self.interval_s:
                return None
            self._previous = self._latest
            self._latest = Future()
            self._started = time.monotonic()
            # An executor's thread would keep the process from exiting while the check hangs.
            threading.Thread(target=self._run, args=[self._latest], name="readiness", daemon=True).start()
            return self._latest

    def result(self) -> Result:
        """Return the latest result without waiting, or raise the latest check's exception."""
        with self._lock:
            if self._latest.done():
                return self._latest.result()
            return self._overdue if time.monotonic() > self._started + self._limit_s else self._previous.result()

    def _run(self, future: Future[Result]) -> None:
        try:
            future.set_result(self._check())
        except Exception as error:
            future.set_exception(error)


def refresh[Result](*checks: BackgroundCheck[Result]) -> None:
    """Start the checks that are due, and wait briefly. Other callers do not wait, which would occupy API threads."""
    wait([started for check in checks if (started := check.start_if_due())], _BACKGROUND_WAIT_S)


class ReadinessChecks:
    """Checks the database, clip storage, signing, moderation and replicas, and caches the results. Thread-safe.

    Args:
        clips: The location where videos are stored.
        engine: Returns the status of the engine replicas.
        probe_moderation: Raises ModerationUnavailable during an outage of moderation.
        signer: The signer whose certificate and time-stamp authority are checked, if any.
    """

    def __init__(
        self,
        database: Database,
        clips: str,
        engine: Callable[[], EngineStatus],
        probe_moderation: Callable[[], object] = lambda: None,
        signer: Signer | None = None,
    ) -> None:
        fs, path = open_fs(clips)
        is_local = isinstance(fs, LocalFileSystem)
        self._engine = engine
        self._probe_moderation = probe_moderation
        folder, clips_s = (Path(path), _LOCAL_S) if is_local else (None, _REMOTE_S)
        self._checks = {
            DATABASE: _in_background(lambda: _check_database(database), _LOCAL_S, TIME_LIMIT_S),
            CLIPS: _in_background(lambda: _check_clips(clips, folder), clips_s, TIME_LIMIT_S),
            CERTIFICATE_EXPIRED: _in_background(signer.check_expiry if signer else lambda: None, _LOCAL_S, math.inf),
            TIMESTAMP_AUTHORITY: _in_background(lambda: self._check_authority(signer), _PROBE_S, _PROBE_LIMIT_S),
            MODERATION: _in_background(self._check_moderation, _PROBE_S, _PROBE_LIMIT_S),
            # If this query hangs, the database's check reports that.
            MODERATION_BACKLOG: _in_background(lambda: _check_backlog(database), _LOCAL_S, math.inf),
        }
        self._logged: set[str] = set()

    def failures(self) -> dict[str, str]:
        """Return a dict from the name of each failing check to the cause of its failure.

        The causes may name folders, so show them only to operators.
        """
        refresh(*self._checks.values())
        problems = {name: problem for name, check in self._checks.items() if (problem := check.result())}
        engine = self._engine()
        return problems | dict(engine.node_failures) | ({engine.failure: engine.message} if engine.failure else {})

    def log_changes(self) -> set[str]:
        """Log each check that has started or stopped failing, and return the names of the failing checks."""
        problems = self.failures()
        for name in problems.keys() - self._logged:
            context = {"trouble": name, "problem": problems[name]}
            _log.error("%s: %s", FAILURE_DESCRIPTIONS[name], problems[name], extra=context)
        for name in self._logged - problems.keys():
            _log.warning("resolved: %s", FAILURE_DESCRIPTIONS[name], extra={"trouble": name})
        self._logged = set(problems)
        return self._logged

    def suspect_moderation(self) -> None:
        """Probe moderation sooner than usual, because the check of a request has failed."""
        self._checks[MODERATION].interval_s = _PROBE_AFTER_FAILURE_S

    def _check_moderation(self) -> None:
        self.suspect_moderation()  # This stays in effect if the probe fails.
        self._probe_moderation()
        self._checks[MODERATION].interval_s = _PROBE_S

    def _check_authority(self, signer: Signer | None) -> None:
        if signer and signer.timestamp_url and not signer.has_expired:
            self._checks[TIMESTAMP_AUTHORITY].interval_s = _PROBE_AFTER_FAILURE_S  # This stays if the probe fails.
            try:
                signer.probe()
            except SigningUnavailable as error:
                # A probe soon after a video's stamp exceeds a rate limit. That is an outage only if the pause is long.
                if error.code != STAMPS_LIMITED or error.retry_after_s > _SHORT_PAUSE_S:
                    raise
            self._checks[TIMESTAMP_AUTHORITY].interval_s = _PROBE_S


def _in_background(check: Callable[[], object], interval_s: float, limit_s: float) -> BackgroundCheck[str]:
    overdue = f"the check got no response within {limit_s:g} s"
    return BackgroundCheck(lambda: _run_check(check), interval_s, limit_s, initial="", overdue=overdue)


def _run_check(check: Callable[[], object]) -> str:
    """Run a check and return the problem that it finds, or "" if it passes."""
    try:
        check()
    except StorageError as error:
        return error.problem
    except (ModerationUnavailable, SigningUnavailable) as error:
        return str(error)
    except UNAVAILABLE_ERRORS as error:
        return outage_reason(error)
    return ""


def _check_database(database: Database) -> None:
    if database.file is not None:
        _check_free_space(database.file.parent, _DATABASE_FREE_BYTES)
    database.check_writable()


def _check_backlog(database: Database) -> None:
    with suppress(StorageError, *UNAVAILABLE_ERRORS), database.reading() as connection:
        work = open_work(connection, database.clock())
        if work.moderation_wait_s > _BACKLOG_S:
            problem = f"waiting clips: {work.in_moderation}, the oldest for {work.moderation_wait_s:.0f} s"
            raise ModerationUnavailable(problem, "look for `waits for moderation` in the replicas' log")


def _check_clips(location: str, folder: Path | None) -> None:
    check_writable(location)
    if folder is not None:
        _check_free_space(folder, _CLIP_FREE_BYTES)


def _check_free_space(folder: Path, needed: int) -> None:
    if (free := shutil.disk_usage(folder).free) < needed:
        raise StorageError(f"the disk of {folder} is full: {free} bytes are left", "free some space there")
