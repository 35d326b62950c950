"""Generates a batch's videos one at a time, and writes each only while its people consent."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

from magicid import storage_errors
from magicid._delivery.destination import Destination
from magicid._delivery.results import Receipt, Status
from magicid._videos.request import MODERATION_BLOCKED, NOT_VERIFIED, PinnedVideo, VideoRejected
from magicid.errors import AdapterError, GpuMemoryError, IdentityError, MagicIDError, StorageError, described
from magicid.moderation.interface import ModerationUnavailable
from magicid.runs.attempts import Attempts

if TYPE_CHECKING:
    from magicid._videos.maker import MadeVideo


@dataclass(frozen=True, slots=True)
class Task:
    """The video of one valid row.

    Attributes:
        index: The row's position in its batch.
        key, file: As in `Receipt`.
        replaces: The earlier video whose file this one takes over.
    """

    index: int
    key: str
    file: str
    video: PinnedVideo
    replaces: Receipt | None = None

    @property
    def people(self) -> list[str]:
        """The ids of the named people, from left to right."""
        return [adapter.identity_id for adapter in self.video.adapters]


class Outcome(NamedTuple):
    """How a row ended. `Result` describes the fields."""

    status: Status
    problem: str = ""
    receipt: Receipt | None = None

    @classmethod
    def of(cls, receipt: Receipt) -> Outcome:
        """Return the outcome that a stored receipt records."""
        return cls("failed", receipt.rejection) if receipt.rejection else cls("completed", receipt=receipt)


@dataclass(frozen=True)
class Worker:
    """Delivers the videos of `make`, which is `VideoMaker.make`. A task may be repeated after a worker's death."""

    run: str
    destination: Destination
    attempts: Attempts
    make: Callable[[PinnedVideo], MadeVideo]

    def deliver(self, task: Task) -> Outcome:
        """Generate and write a video unless it exists. A fault of the row becomes its outcome.

        Raises:
            GpuMemoryError, ModerationUnavailable, StorageError: The next rows would fail too.
        """
        receipt = Receipt(task.key, task.file, task.people)
        try:
            receipt = self.destination.delivered(receipt) or self._generate(task, receipt)
            task.video.check_permission(self.run)  # A deletion during the write may have missed the file.
        except (IdentityError, AdapterError) as error:
            self.destination.discard(receipt)
            return Outcome("denied" if isinstance(error, IdentityError) else "failed", str(error))
        except Exception as error:
            is_outage = isinstance(error, StorageError) and storage_errors.outage(error)
            if is_outage or isinstance(error, GpuMemoryError | ModerationUnavailable):
                raise
            advice = "" if isinstance(error, MagicIDError) else " — repeat the command to try again"
            return Outcome("failed", described(error) + advice)
        return Outcome.of(receipt)

    def _generate(self, task: Task, receipt: Receipt) -> Receipt:
        began = time.perf_counter()
        try:
            with self.attempts.trying(task.key):
                made = self.make(task.video)
        except VideoRejected as error:
            if error.code not in (MODERATION_BLOCKED, NOT_VERIFIED):  # Only these would recur with the same seeds.
                raise
            return self.destination.deliver(replace(receipt, rejection=str(error)), b"")
        result, seconds = made.result, round(time.perf_counter() - began, 2)
        receipt = replace(receipt, seed=result.seed, verified=result.verified, likeness=result.likeness)
        receipt = replace(receipt, seconds=seconds, duplicate_face=result.duplicate_face)
        task.video.check_permission(self.run)
        return self.destination.deliver(receipt, made.mp4, task.replaces)
