"""Lets the driver pause an evaluation, and stop the clips of people who were cancelled or deleted.

Ray Data cannot cancel a running block, and a killed process would cost its clip an attempt. The generators therefore
read the driver's requests from files, and skip the clips that these concern.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import ClassVar

from magicid import storage
from magicid.errors import StorageError
from magicid.runs.directory import Run
from magicid.schema import Clip
from ray_jobs.clips.stages import StageGroup


class PausedError(Exception):
    """A Ray Data execution ended early because of a `Pause`. Its generated clips are scored and stored."""


class _SkippedPeople:
    """A set of people whose clips the generators of the driver process `job` skip. All processes see it.

    They share one file, because a deletion would remove a person's own file. It holds only hashes of their ids.
    """

    _FILE_NAME: ClassVar[str]

    def __init__(self, run: Run, job: str) -> None:
        self._file = run.path("attempts", job, self._FILE_NAME)
        self._written: list[str] | None = []  # None after a failed write, which may have changed the file

    def replace(self, identity_ids: Iterable[str | None]) -> None:
        """Skip exactly these people, where None stands for the base model. Raises StorageError."""
        hashes = sorted(map(storage.sha256_json, identity_ids))
        if hashes == self._written:
            return
        self._written = None
        if hashes:
            storage.write_json(self._file, {"people": hashes})
        else:
            storage.remove(self._file)
        self._written = hashes

    def without_theirs(self, clips: list[Clip]) -> list[Clip]:
        """Return the clips that belong to no skipped person, or all of them while the storage is unavailable."""
        with suppress(StorageError):
            if storage.exists(self._file):
                hashes = set(storage.read_json(self._file)["people"])
                return [clip for clip in clips if storage.sha256_json(clip.identity_id) not in hashes]
        return clips


class Pause(_SkippedPeople):
    """The people whose evaluation must pause."""

    _FILE_NAME = "Evaluation-_shared-paused.json"


class StoppedPeople(_SkippedPeople):
    """The people who get no further training clips."""

    _FILE_NAME = "GenerateClips-_shared-stopped.json"


class StoppableStageGroup(StageGroup):
    """A Ray Data actor that generates or scores clips, but generates none for the `StoppedPeople`."""

    def skips(self, clip: Clip) -> bool:
        return not StoppedPeople(self.run, self.job).without_theirs([clip])


class PausableGroup(StageGroup):
    """A `StageGroup` for evaluation clips. During a pause, it returns a block without the clips that it skipped."""

    def skips(self, clip: Clip) -> bool:
        return not Pause(self.run, self.job).without_theirs([clip])
