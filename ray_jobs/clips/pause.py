"""Lets the driver pause an evaluation, and stop the clips of people who were cancelled or deleted.

Ray Data cannot cancel a running block, and a killed process would cost its clip an attempt. The generators therefore
read the driver's requests from files, and skip the clips that these concern.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from magicid import storage
from magicid.errors import StorageError
from magicid.runs.directory import Run
from magicid.schema import Clip
from ray_jobs.clips.stages import StageGroup


class PausedError(Exception):
    """A Ray Data execution ended early because of a `Pause`. Its generated clips are scored and stored."""


class Pause:
    """The request to pause the evaluation of the driver process `job`. All processes see it."""

    def __init__(self, run: Run, job: str) -> None:
        self._file = run.path("attempts", job, "Evaluation-_shared-paused.json")

    def request(self) -> None:
        """Ask the evaluation to pause. Raises StorageError."""
        storage.write_json(self._file, {})

    def withdraw(self) -> None:
        """Let evaluations run again. Raises StorageError."""
        storage.remove(self._file)

    def is_requested(self) -> bool:
        """Return whether the evaluation should pause. The result is False while the storage is unavailable."""
        with suppress(StorageError):
            return storage.exists(self._file)
        return False


class StoppedPeople:
    """The people for whom the driver process `job` wants no further clips. All processes see them.

    They share one file, because a deletion would remove a person's own file. It holds only hashes of their ids.
    """

    def __init__(self, run: Run, job: str) -> None:
        self._file = run.path("attempts", job, "GenerateClips-_shared-stopped.json")
        self._written: list[str] | None = []  # None after a failed write, which may have changed the file

    def replace(self, identity_ids: Iterable[str]) -> None:
        """Stop exactly these people. The file is written only if that changes it. Raises StorageError."""
        hashes = sorted(map(storage.sha256_json, identity_ids))
        if hashes != self._written:
            self._written = None
            storage.write_json(self._file, {"people": hashes})
            self._written = hashes

    def without_theirs(self, clips: list[Clip]) -> list[Clip]:
        """Return the clips that belong to no stopped person, or all of them while the storage is unavailable."""
        with suppress(StorageError):
            if storage.exists(self._file):
                hashes = storage.read_json(self._file)["people"]
                return [clip for clip in clips if storage.sha256_json(clip.identity_id) not in hashes]
        return clips


class StoppableStageGroup(StageGroup):
    """A Ray Data actor that generates or scores clips, but generates none for the `StoppedPeople`."""

    def skips(self, clip: Clip) -> bool:
        return not StoppedPeople(self.run, self.job).without_theirs([clip])


class PausableGroup(StageGroup):
    """A `StageGroup` for evaluation clips. During a pause, it returns a block without the clips that it skipped."""

    def skips(self, clip: Clip) -> bool:
        return Pause(self.run, self.job).is_requested()
