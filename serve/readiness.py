"""Readiness checks that explain why videos cannot be accepted or generated.

The results appear in /readyz, /metrics and the log.
"""

from __future__ import annotations

import logging
import math
import shutil
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from fsspec.implementations.local import LocalFileSystem

from magicid.errors import StorageError
from magicid.moderation.interface import ModerationUnavailable
from magicid.storage import check_writable, open_fs
from serve.database import UNAVAILABLE_ERRORS, Database, outage_reason
from serve.records.queue_statistics import open_work

DATABASE, CLIPS, MACHINE, MODEL = "database", "clips", "machine", "model"
MODERATION, MODERATION_BACKLOG = "moderation", "moderation_backlog"
FAILURE_DESCRIPTIONS = {  # These texts are public. The exact cause may name folders and hosts, so it is only logged.
    DATABASE: "videos cannot be accepted: the database is unavailable or its disk is full",
    CLIPS: "finished videos cannot be stored: their storage is unavailable or full",
    MACHINE: "no machine has the resources that a replica needs, such as a free GPU",
    MODEL: "no replica can start: the video model cannot be loaded",
    MODERATION: "videos cannot be accepted or delivered: moderation is unavailable",
    MODERATION_BACKLOG: "videos are delayed: a finished clip has waited more than a minute for moderation",
}
# The free disk space that the database and the clips need. A disk is full for clips once the next clip does not fit.
_DATABASE_FREE_BYTES, _CLIP_FREE_BYTES = 1 << 20, 64 << 20
_LOCAL_S, _REMOTE_S = 5.0, 60.0  # Seconds for which a result is cached. Object stores charge for each request.
# Seconds between probes of moderation, normally and after a failure. A service counts them against its quota.
_PROBE_S, _PROBE_AFTER_FAILURE_S = 300.0, 30.0
_BACKLOG_S = 60.0
_BACKGROUND_WAIT_S = 2.0  # This is well below the 10 s after which Prometheus gives up on /metrics.

_log = logging.getLogger("magicid.serve")


@dataclass(frozen=True)
class EngineStatus:
    """The state of the engine replicas according to Ray Serve.

    Attributes:
        alive: The number of replicas that have loaded the model.
        failure: MACHINE or MODEL if no replica can start; empty if no problem is known.
        message: Ray Serve's status message about the failure.
    """

    alive: int
    failure: str = ""
    message: str = ""


class ReadinessChecks:
    """Checks the database, clip storage, moderation and replicas on demand, and caches the results. Thread-safe.

    Args:
        clips: The location where videos are stored.
        engine: Returns the status of the engine replicas.
        probe_moderation: Raises ModerationUnavailable during an outage of moderation.
    """

    def __init__(
        self,
        database: Database,
        clips: str,
        engine: Callable[[], EngineStatus],
        probe_moderation: Callable[[], object] = lambda: None,
    ) -> None:
        fs, path = open_fs(clips)
        is_local = isinstance(fs, LocalFileSystem)
        self._engine = engine
        self._probe = _BackgroundCheck(probe_moderation)
        self._checks: dict[str, tuple[float, Callable[[], object]]] = {
            DATABASE: (_LOCAL_S, lambda: _check_database(database)),
            CLIPS: (_LOCAL_S if is_local else _REMOTE_S, lambda: _check_clips(clips, Path(path) if is_local else None)),
            MODERATION: (_LOCAL_S, self._probe),
            MODERATION_BACKLOG: (_LOCAL_S, lambda: self._check_backlog(database)),
        }
        self._lock = threading.Lock()
        self._results: dict[str, tuple[float, str]] = {}  # Per check: monotonic expiry time, and problem or "".
        self._logged: set[str] = set()

    def failures(self) -> dict[str, str]:
        """Return a dict from the name of each failing check to the cause of its failure.

        The causes may name folders, so show them only to operators.
        """
        # Unavailable storage may take minutes to report an error. Other callers use the previous results meanwhile,
        # because each caller that waits here occupies one of the API's threads.
        if self._lock.acquire(blocking=not self._results):
            try:
                for name, (cache_s, check) in self._checks.items():
                    if time.monotonic() >= self._results.get(name, (0.0, ""))[0]:
                        problem = _run_check(check)
                        self._results = self._results | {name: (time.monotonic() + cache_s, problem)}
            finally:
                self._lock.release()
        problems = {name: problem for name, (_, problem) in self._results.items() if problem}
        engine = self._engine()
        return problems | ({engine.failure: engine.message} if engine.failure else {})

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
        self._probe.interval_s = _PROBE_AFTER_FAILURE_S

    def _check_backlog(self, database: Database) -> None:
        if self._results[DATABASE][1]:  # A query would only wait for another timeout.
            return
        with suppress(StorageError, *UNAVAILABLE_ERRORS), database.reading() as connection:
            work = open_work(connection, database.clock())
            if work.moderation_wait_s > _BACKLOG_S:
                problem = f"waiting clips: {work.in_moderation}, the oldest for {work.moderation_wait_s:.0f} s"
                raise ModerationUnavailable(problem, "look for `waits for moderation` in the replicas' log")


class _BackgroundCheck:
    """Runs a check that may hang in a thread, at most every `interval_s` seconds. Calls repeat its latest outcome."""

    def __init__(self, check: Callable[[], object]) -> None:
        self.interval_s = _PROBE_S
        self._check = check
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="readiness")
        self._started = -math.inf
        self._running: Future[object] | None = None
        self._error: BaseException | None = None

    def __call__(self) -> None:
        if not self._running and time.monotonic() >= self._started + self.interval_s:
            self._started, self._running = time.monotonic(), self._thread.submit(self._check)
        if self._running and wait([self._running], _BACKGROUND_WAIT_S).done:
            self._error, self._running = self._running.exception(), None
            self.interval_s = _PROBE_AFTER_FAILURE_S if self._error else _PROBE_S
        if self._error:
            raise self._error


def _run_check(check: Callable[[], object]) -> str:
    """Run a check and return the problem that it finds, or "" if it passes."""
    try:
        check()
    except StorageError as error:
        return error.problem
    except ModerationUnavailable as error:
        return str(error)
    except UNAVAILABLE_ERRORS as error:
        return outage_reason(error)
    return ""


def _check_database(database: Database) -> None:
    if database.file is not None:
        _check_free_space(database.file.parent, _DATABASE_FREE_BYTES)
    database.check_writable()


def _check_clips(location: str, folder: Path | None) -> None:
    check_writable(location)
    if folder is not None:
        _check_free_space(folder, _CLIP_FREE_BYTES)


def _check_free_space(folder: Path, needed: int) -> None:
    if (free := shutil.disk_usage(folder).free) < needed:
        raise StorageError(f"the disk of {folder} is full: {free} bytes are left", "free some space there")
