"""Generates a batch's videos, and writes each only while its people consent.

Each row of a user's table requests one video. The destination is the batch's output folder.

A receipt in the destination records each delivered or rejected video, so that no task is generated twice.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

from magicid._faults import retry_outages
from magicid.clips.model_lock import ModelLock
from magicid.errors import AdapterError, IdentityError, MagicIDError, error_message
from magicid.runs._fault_rule import FaultRule
from magicid.runs.attempts import Attempts
from magicid.videos._delivery.destination import Destination
from magicid.videos._delivery.results import Receipt, Status
from magicid.videos._generation.request import (
    MODERATION_BLOCKED,
    NOT_VERIFIED,
    PinnedVideo,
    VideoRejected,
    VideoRequest,
)

if TYPE_CHECKING:
    from magicid.videos._generation.maker import VideoMaker


@dataclass(frozen=True, slots=True)
class Task:
    """The video of one valid row.

    Attributes:
        index: The row's position in its batch.
        key: The hash that identifies the row's video across jobs.
        file: The video's file name in the destination.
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

    @property
    def versions(self) -> list[str]:
        """The adapter version of each of `people`."""
        return [adapter.version for adapter in self.video.adapters]


class Outcome(NamedTuple):
    """How a row ended. `Result` describes the fields."""

    status: Status
    problem: str = ""
    receipt: Receipt | None = None

    @classmethod
    def from_receipt(cls, receipt: Receipt) -> Outcome:
        """Return the outcome that a stored receipt records."""
        return cls("failed", receipt.rejection) if receipt.rejection else cls("completed", receipt=receipt)


class Worker:
    """Delivers a maker's videos. Two threads may call it, and a task may be repeated after a worker's death.

    Args:
        time_limit: Returns the context in which a request's video is made.
    """

    def __init__(
        self,
        run: str,
        destination: Destination,
        attempts: Attempts,
        maker: VideoMaker,
        time_limit: Callable[[VideoRequest], AbstractContextManager[object]],
    ) -> None:
        self._run = run
        self._destination = destination
        self._attempts = attempts
        self._maker = maker
        self._time_limit = time_limit
        self._model_lock = getattr(maker, "model_lock", ModelLock())  # Another maker needs only `make`.
        self._prefetching = getattr(maker, "prefetching", nullcontext)
        self._fault_rule = FaultRule(destination.state.location)

    def deliver(self, task: Task, on_turn: Callable[[], None] = lambda: None) -> Outcome:
        """Generate and write a video unless it exists. A fault of the row becomes its outcome.

        Args:
            on_turn: Called once the video has the model to itself.

        Raises:
            MagicIDError: The row is not at fault, and stays pending.
        """
        receipt = Receipt(task.key, task.file, task.people)
        try:
            receipt = retry_outages(
                lambda: self._destination.delivered(receipt) or self._generate_and_store(task, receipt, on_turn)
            )
            # A deletion during the write may have missed the file.
            retry_outages(lambda: task.video.check_permission(self._run))
        except Exception as error:
            if isinstance(error, IdentityError | AdapterError):
                retry_outages(lambda: self._destination.discard(receipt))
            self._fault_rule.failed(error, task.key, task.people)  # This raises unless the row is at fault.
            advice = "" if isinstance(error, MagicIDError) else " — repeat the command to try again"
            return Outcome("denied" if isinstance(error, IdentityError) else "failed", error_message(error) + advice)
        finally:
            self._model_lock.release()  # This does nothing unless this thread still holds the lock.
        return Outcome.from_receipt(receipt)

    def _generate_and_store(self, task: Task, receipt: Receipt, on_turn: Callable[[], None]) -> Receipt:
        # Without another video to wait for, the adapters are read inside the attempt and its time limit.
        with self._prefetching(task.video) if self._model_lock.is_busy else nullcontext():
            self._model_lock.acquire()
            self._fault_rule.check()
            on_turn()
            with self._attempts.trying(task.key), self._time_limit(task.video.request):
                receipt, mp4 = self._generate_mp4(task, receipt)
                self._model_lock.release()  # The other thread may use the model during the write.
                receipt = self._store_if_permitted(task, receipt, mp4)
        if not receipt.rejection:
            self._fault_rule.succeeded(task.key)
        return receipt

    def _generate_mp4(self, task: Task, receipt: Receipt) -> tuple[Receipt, bytes]:
        started = time.perf_counter()
        try:
            made = self._maker.make(task.video)
        except VideoRejected as error:
            if error.code not in (MODERATION_BLOCKED, NOT_VERIFIED):  # Only these would recur with the same seeds.
                raise
            return replace(receipt, rejection=str(error)), b""
        result = made.result
        receipt = replace(receipt, seed=result.seed, verified=result.verified, likeness=result.likeness)
        seconds = round(time.perf_counter() - started, 2)
        return replace(receipt, seconds=seconds, duplicate_face=result.duplicate_face), made.mp4

    def _store_if_permitted(self, task: Task, receipt: Receipt, mp4: bytes) -> Receipt:
        def check_and_write() -> Receipt:
            task.video.check_permission(self._run)
            return self._destination.deliver(receipt, mp4, task.replaces)

        return retry_outages(check_and_write)
