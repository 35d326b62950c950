"""Lets the driver pause an evaluation between two clips, so that its GPUs and its people become free.

Ray Data cannot cancel a running block, and a killed process would cost its clip an attempt. The generators therefore
look for a file before each clip, and skip the clip if the file exists.
"""

from __future__ import annotations

from contextlib import suppress

import pyarrow as pa

from magicid import storage
from magicid.errors import StorageError
from magicid.runs.directory import Run
from ray_jobs.clips.stages import StageGroup
from ray_jobs.ray_data import packed, unpacked


class PausedError(Exception):
    """A pass ended early because of a `Pause`. The clips that it had generated are scored and stored."""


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


class PausableGroup(StageGroup):
    """A `StageGroup` for evaluation clips. During a pause, it returns a block without the clips that it skipped."""

    def __call__(self, batch: pa.Table) -> pa.Table:
        clips = unpacked(batch)
        if self._of[0].pool != "generator":  # a clip that has been generated is always scored
            return super().__call__(batch) if clips else batch
        pause = Pause(self.run, self.job)
        results = []
        for clip in clips:
            if pause.is_requested():
                break
            results += unpacked(super().__call__(packed([clip])))
        return packed(results)
