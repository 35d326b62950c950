"""What keeps videos from being taken or made now: for /readyz, /metrics and one line of log."""

from __future__ import annotations

import logging
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from fsspec.implementations.local import LocalFileSystem

from magicid.errors import StorageError
from magicid.storage import check_writable, open_fs
from serve.database import UNAVAILABLE_ERRORS, Database, outage_reason

DATABASE, CLIPS, MACHINE, MODEL = "database", "clips", "machine", "model"
FAILURE_DESCRIPTIONS = {  # for everybody who reaches the endpoint: what exactly is wrong names folders and hosts
    DATABASE: "no video is taken: the database is away, or its disk is full",
    CLIPS: "finished videos cannot be stored: their storage is away or full",
    MACHINE: "no machine has what a replica asks for, such as a free GPU",
    MODEL: "no replica starts: the video model cannot be loaded",
}
# Bytes that a disk must have left: for records, and for a clip. Clips fill a disk until the next one does not fit.
_ROOM, _CLIP_ROOM = 1 << 20, 64 << 20
_LOCAL_S, _REMOTE_S = 5.0, 60.0  # for which an answer is believed; an object store is paid by the request

_log = logging.getLogger("magicid.serve")


@dataclass(frozen=True)
class EngineStatus:
    """The replicas as Ray Serve sees them.

    Attributes:
        alive: how many have loaded their model.
        trouble: MACHINE or MODEL where none can start; empty: nothing is known to be wrong.
        told: Ray Serve's own words about it.
    """

    alive: int
    trouble: str = ""
    told: str = ""


class ReadinessChecks:
    """Looks at database, clips and replicas when it is asked, each at most so often. Safe for several threads.

    Args:
        clips: where videos are stored.
        engine: tells of the replicas.
    """

    def __init__(self, database: Database, clips: str, engine: Callable[[], EngineStatus]) -> None:
        fs, path = open_fs(clips)
        is_local = isinstance(fs, LocalFileSystem)
        self._engine = engine
        self._checks: dict[str, tuple[float, Callable[[], object]]] = {
            DATABASE: (_LOCAL_S, lambda: _check_database(database)),
            CLIPS: (_LOCAL_S if is_local else _REMOTE_S, lambda: _check_clips(clips, Path(path) if is_local else None)),
        }
        self._lock = threading.Lock()
        self._found: dict[str, tuple[float, str]] = {}  # believed until then (monotonic), and what is wrong
        self._told: set[str] = set()

    def failures(self) -> dict[str, str]:
        """What is in the way, and why, for the operator."""
        # A storage that is away may take minutes to say so. Meanwhile what was known is good enough: whoever waits here
        # holds one of the API's threads.
        if self._lock.acquire(blocking=not self._found):
            try:
                for name, (believed_s, check) in self._checks.items():
                    if time.monotonic() >= self._found.get(name, (0.0, ""))[0]:
                        wrong = _wrong(check)
                        self._found = self._found | {name: (time.monotonic() + believed_s, wrong)}
            finally:
                self._lock.release()
        found = {name: wrong for name, (_, wrong) in self._found.items() if wrong}
        engine = self._engine()
        return found | ({engine.trouble: engine.told} if engine.trouble else {})

    def log_changes(self) -> set[str]:
        """The names of what is in the way. The log has one line when something comes there, and one when it is gone."""
        found = self.failures()
        for name in found.keys() - self._told:
            told = {"trouble": name, "problem": found[name]}
            _log.error("%s: %s", FAILURE_DESCRIPTIONS[name], found[name], extra=told)
        for name in self._told - found.keys():
            _log.warning("over: %s", FAILURE_DESCRIPTIONS[name], extra={"trouble": name})
        self._told = set(found)
        return self._told


def _wrong(check: Callable[[], object]) -> str:
    """What a check finds; empty: nothing."""
    try:
        check()
    except StorageError as error:
        return error.problem
    except UNAVAILABLE_ERRORS as error:
        return outage_reason(error)
    return ""


def _check_database(database: Database) -> None:
    if database.file is not None:
        _check_room(database.file.parent, _ROOM)
    database.check_writable()


def _check_clips(location: str, folder: Path | None) -> None:
    check_writable(location)
    if folder is not None:
        _check_room(folder, _CLIP_ROOM)


def _check_room(folder: Path, needed: int) -> None:
    if (left := shutil.disk_usage(folder).free) < needed:
        raise StorageError(f"the disk of {folder} is full: {left} bytes are left", "make room there")
