"""Count attempts in storage, so that a work item that crashes its worker process is not retried forever.

An attempt is recorded before it starts. The counts begin at zero each time the job is started, so interrupting the job
does not use up any item's attempts.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from magicid import storage
from magicid.errors import GenerationError
from magicid.runs.directory import Run
from magicid.schema import Clip


def clip_key(stage: str, clip: Clip) -> str:
    """Return the key of a stage's attempts at a clip. It names the person, so that a deletion finds the counter."""
    return f"{stage}-{clip.identity_id or '_shared'}-{clip.clip_id}"


class Attempts:
    """Attempt counters for one execution of a job, which `job` identifies.

    Each key names a work item, such as a clip, and may be attempted at most `limit` times.
    """

    def __init__(self, run: Run, job: str, limit: int) -> None:
        self.run, self.job, self.limit = run, job, limit

    def _file(self, key: str) -> str:
        return self.run.path("attempts", self.job, f"{key}.json")

    def count(self, key: str) -> int:
        """Return the number of attempts that were recorded since the key's counter was last reset."""
        return int(storage.read_json(self._file(key))["attempts"]) if storage.exists(self._file(key)) else 0

    def begin(self, key: str) -> int:
        """Record a new attempt and return its number, starting at 1.

        Raises:
            GenerationError: the limit is reached, because the process died in every earlier attempt.
        """
        attempts = self.count(key)
        if attempts >= self.limit:
            raise GenerationError(
                f"given up after {attempts} tries: the process died each time", "see its worker's log"
            )
        storage.write_json(self._file(key), {"attempts": attempts + 1})
        return attempts + 1

    def came_back(self, key: str) -> None:
        """Reset a key's counter, because the process survived its last attempt."""
        storage.remove(self._file(key))

    @contextmanager
    def trying(self, key: str) -> Iterator[None]:
        """Record an attempt for the duration of the block. If the process dies, the attempt stays counted.

        Raises:
            GenerationError: the key has already been attempted `limit` times.
        """
        self.begin(key)
        try:
            yield
        finally:
            self.came_back(key)

    def forget(self) -> None:
        """Remove all counters when the job ends."""
        storage.remove(self.run.path("attempts", self.job))
