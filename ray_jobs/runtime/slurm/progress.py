"""Finds out whether a job's allocations still store new work, so that it is not requeued forever."""

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path

from magicid import storage
from magicid.errors import MagicIDError
from ray_jobs.runtime.slurm import allocation

MAX_IDLE_ALLOCATIONS = 3
_LISTING_S = 20.0
_WORK_SUFFIXES = (".safetensors", ".mp4", ".png", ".parquet")  # checkpoints, clips, videos, photos and scores
_BOOKKEEPING = (".", "consent/", "ledger/", "ray_train/")  # These get new files even without any work.
_MARK = "no-progress-"


class Progress:
    """Compares the files in the command's `--out` with those that it had when this object was created."""

    def __init__(self, out: str) -> None:
        self._out = out
        self._earlier = self._list_work()

    def require(self) -> None:
        """Mark this allocation in the job's folder if it stored no work.

        Raises:
            MagicIDError: `MAX_IDLE_ALLOCATIONS` allocations in a row, including this one, stored no work.
            OSError: The mark cannot be written, so the job could otherwise repeat forever.
        """
        # A run that is too large to list in time has shown that its allocations are long enough.
        if self._earlier is None or (current := self._list_work()) is None or current - self._earlier:
            return
        if not is_last_chance():
            allocation.job_folder().mkdir(exist_ok=True)
            _mark(allocation.number()).touch()
            return
        problem = f"the job gives up, because {MAX_IDLE_ALLOCATIONS} allocations in a row made no progress"
        if not self._out:
            raise MagicIDError(f"{problem} that it could see", "give the command an --out, and submit it again")
        raise MagicIDError(
            f"{problem}: {storage.public_name(self._out)} has no new checkpoint, clip or score",
            "fix any failure above, raise --time, and submit the job again",
        )

    def _list_work(self) -> set[str] | None:
        """Return the relative paths of the stored work, or None if listing them takes too long."""
        names: list[str] = []

        def list_files() -> None:
            with suppress(MagicIDError):  # The command reports an unusable location.
                names.extend(storage.list_relative(self._out) if self._out else [])

        listing = threading.Thread(target=list_files, daemon=True)
        listing.start()
        listing.join(_LISTING_S)
        if listing.is_alive():
            return None
        return {name for name in names if name.endswith(_WORK_SUFFIXES) and not name.startswith(_BOOKKEEPING)}


def remove_marks() -> None:
    """Remove the marks of a job that has ended, and its folder unless that holds logs."""
    with suppress(OSError):
        for mark in allocation.job_folder().glob(f"{_MARK}*"):
            mark.unlink()
        allocation.job_folder().rmdir()


def is_last_chance() -> bool:
    """Return whether the job gives up unless this allocation makes progress."""
    return all(_mark(allocation.number() - earlier).exists() for earlier in range(1, MAX_IDLE_ALLOCATIONS))


def _mark(number: int) -> Path:
    return allocation.job_folder() / f"{_MARK}{number}"
