"""Count attempts in storage, so that a work item that crashes its worker process is not retried forever.

An attempt is recorded before it starts. The counts begin at zero each time the job is started, so interrupting the job
does not use up any item's attempts.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from magicid import storage
from magicid._faults import Fault, fault_of, retry_outages
from magicid.errors import GenerationError
from magicid.runs.directory import Run
from magicid.schema import Clip
from magicid.storage._single_files import read_if_present, remove_unconfirmed

_ON_TRIAL = threading.Event()  # Set while this process's GPU is a likelier cause of a crash than its item.
_MAX_EXCUSED = 6  # The attempts on trial that do not count. The limit ensures that every item ends.


def clip_key(stage: str, clip: Clip) -> str:
    """Return the key of a stage's attempts at a clip. It names the person, so that a deletion finds the counter."""
    return f"{stage}-{clip.identity_id or '_shared'}-{clip.clip_id}"


class Attempts:
    """Attempt counters for one execution of a job, which `job` identifies.

    Each key names a work item, such as a clip, and may be attempted at most `limit` times.
    """

    def __init__(self, run: Run, job: str, limit: int) -> None:
        self.run = run
        self.job = job
        self.limit = limit

    def _file(self, key: str) -> str:
        return self.run.path("attempts", self.job, f"{key}.json")

    def _read(self, key: str) -> dict[str, Any]:
        content = retry_outages(lambda: read_if_present(self._file(key)))
        return {"attempts": 0, "excused": 0, **json.loads(content or "{}")}

    def _write(self, key: str, record: dict[str, Any]) -> None:
        retry_outages(lambda: storage.write_json(self._file(key), record))

    def count(self, key: str) -> int:
        """Return the number of attempts that were recorded since the key's counter was last reset."""
        return int(self._read(key)["attempts"])

    def begin(self, key: str) -> int:
        """Record a new attempt and return its number, starting at 1.

        Raises:
            GenerationError: the limit is reached, because the process died in every earlier attempt.
        """
        record = self._read(key)
        attempts: int = record["attempts"]
        if attempts - min(record["excused"], _MAX_EXCUSED) >= self.limit:
            raise GenerationError(
                f"given up after {attempts} tries: the process died each time",
                "see its worker's log, and raise fleet.clip_limit_s if that shows a timeout",
            )
        self._write(key, {"attempts": attempts + 1, "excused": record["excused"] + _ON_TRIAL.is_set()})
        return attempts + 1

    def came_back(self, key: str) -> None:
        """Reset a key's counter, because the process survived its last attempt."""
        retry_outages(lambda: remove_unconfirmed(self._file(key)))

    @contextmanager
    def trying(self, key: str) -> Iterator[None]:
        """Record an attempt for the duration of the block. It stays counted if the process dies or its GPU breaks.

        Raises:
            GenerationError: the key has already been attempted `limit` times.
        """
        self.begin(key)
        is_broken = False
        try:
            yield
        except Exception as error:
            is_broken = fault_of(error) is Fault.PROCESS
            raise
        finally:
            if not is_broken:
                self.came_back(key)

    def forget(self) -> None:
        """Remove all counters when the job ends."""
        storage.remove(self.run.path("attempts", self.job))
