"""The work queue that assigns identities to training workers.

This module does not import torch, so the queue's Ray actor starts quickly.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from magicid._faults import EveryItemFails, Failure, FailureStreak
from magicid.adapters import WEIGHTS_NAME
from magicid.runs import _adapter_files
from magicid.runs.directory import Run, hpo_folder, training_uri
from ray_jobs.runtime.actors import actor_method
from ray_jobs.runtime.claims import StageClaim

STOPPED = "it was stopped"  # the error of a training that is no longer wanted


class ReplacedError(Exception):
    """Raised if another process has since registered under the caller's name."""


@dataclass(frozen=True)
class Training:
    """A task for a worker: one training stage of one identity.

    Attributes:
        stage: "sft" or "hpo".
        steps: the stage's number of training steps.
        overrides: the recipe keys that the person's manifest row overrides.
        examples: the SFT examples. HPO reads its pairs from the run directory instead.
        hpo_round: the number of the HPO round, counted from 1.
        reference_uri: the adapter file from which HPO starts, relative to the run. If empty, it is the SFT adapter.
    """

    identity_id: str
    stage: str
    steps: int
    overrides: Mapping[str, str] = field(default_factory=dict)
    examples: Sequence[Mapping[str, Any]] = ()
    hpo_round: int = 1
    reference_uri: str = ""

    @property
    def folder(self) -> str:
        """The name of the training's folder in `training/<id>/`."""
        return hpo_folder(self.hpo_round) if self.stage == "hpo" else self.stage

    def uri(self, name: str = WEIGHTS_NAME) -> str:
        """Return the run-relative path of a file of this training; by default, of the adapter that it produces."""
        return training_uri(self.identity_id, self.folder, name)

    def is_stored(self, run: Run) -> bool:
        """Return whether the run has this training's adapter. Raises StorageError."""
        return _adapter_files.has_current(run, self.uri())


@dataclass
class Turn:
    """The state of a training that is assigned to a worker."""

    training: Training
    since: float
    tries: int = 1
    step: int = 0
    best: int = 0  # the highest step that an earlier attempt reached
    metrics: Mapping[str, float] = field(default_factory=dict)
    problem: str = "the process died each time"  # the error of the last attempt
    must_stop: bool = False
    slots: int = 1  # how many slots' resources the training holds; more than one in a token group
    seconds: float = 0.0  # the time up to `since` that is charged
    is_repeating: bool = False  # whether this attempt has yet to pass the step `best`

    def charge(self) -> None:
        """Add the time since the last call to `seconds`, unless it went into steps that were charged before."""
        now = time.time()
        self.seconds += 0.0 if self.is_repeating else now - self.since
        self.since = now


@dataclass(frozen=True)
class TrainingOutcome:
    """The outcome of a training. `error` is empty if the training produced an adapter.

    Attributes:
        out_of_memory: whether the training ended because a GPU ran out of memory. If `tries` is 0, another training
            ran out of memory before this one started.
        metrics: the recent means of a finished training's metrics after its last step.
    """

    error: str
    tries: int
    seconds: float
    out_of_memory: bool = False
    metrics: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class View:
    """A snapshot of the training queue, which the driver polls.

    Attributes:
        held, ended: the trainings that are running and those that have ended, by identity id.
        waiting: the number of trainings that have not started.
        problem: why a worker cannot train at all; empty if all can.
        started: the number of workers that have received their resources.
        stop: the error with which the job must stop, if any.
        released: the number of workers that were sent away, because the queue's limit had fallen.
    """

    held: dict[str, Turn]
    ended: dict[str, TrainingOutcome]
    waiting: int
    problem: str
    started: int
    stop: EveryItemFails | None = None
    released: int = 0

    @property
    def is_finished(self) -> bool:
        """Whether every training in the queue has ended."""
        return not (self.waiting or self.held)


class Turns:
    """A first-in, first-out queue that assigns trainings to workers.

    A restarted worker gets its unfinished training again, for up to `tries` attempts. An attempt does not count if it
    reached a later step than all earlier attempts, because the cause was then probably the node and not the data.

    A process can outlive its trainer's controller for several seconds, while its successor already runs. Each start
    of a worker therefore has a unique `registration`, and only the latest one may take a training, report its steps or
    end it. A call with an earlier registration raises `ReplacedError`.

    While the queue is open, workers without a training wait for the next stage instead of exiting.
    """

    def __init__(
        self, trainings: Sequence[Training], tries: int, is_open: bool = False, claim: StageClaim | None = None
    ) -> None:
        self._claim = claim
        self._waiting = deque(trainings)
        self._tries = tries
        self._is_open = is_open
        self._problem = ""
        self._held: dict[str, Turn] = {}
        self._ended: dict[str, TrainingOutcome] = {}
        self._starts: dict[str, int] = {}
        self._registrations: dict[str, str] = {}
        self._streaks: defaultdict[str, FailureStreak] = defaultdict(FailureStreak)
        self._stop: EveryItemFails | None = None
        self._limit = math.inf
        self._released: set[str] = set()

    @actor_method
    def stage_claim(self) -> StageClaim | None:
        """Return the claim under which the queue's workers write, or None if no driver holds the run."""
        return self._claim

    @actor_method
    def add(self, trainings: Sequence[Training]) -> None:
        """Queue the trainings of the next stage, and forget the outcomes of the previous one."""
        self._waiting.extend(trainings)
        self._ended = {}

    @actor_method
    def close(self) -> None:
        """Let the workers exit once no training is waiting."""
        self._is_open = False

    @actor_method
    def stop(self, identity_ids: Collection[str]) -> None:
        """End these identities' waiting trainings now, and their running ones when the worker next reports a step."""
        for training in [training for training in self._waiting if training.identity_id in identity_ids]:
            self._waiting.remove(training)
            self._ended[training.identity_id] = TrainingOutcome(STOPPED, 0, 0.0)
        for turn in self._held.values():
            turn.must_stop |= turn.training.identity_id in identity_ids

    @actor_method
    def set_limit(self, trainings: int) -> None:
        """Let at most this many trainings run at once. Surplus workers exit when they have finished their person."""
        self._limit = trainings

    @actor_method
    def expects_work(self) -> bool:
        """Return whether a training may start or may still be added."""
        return self._is_open or (bool(self._waiting) and len(self._held) < self._limit)

    @actor_method
    def waiting_per_worker(self) -> float:
        """Return the number of waiting trainings, divided by the number of active workers."""
        return len(self._waiting) / max(1, len(self._starts) - len(self._released))

    @actor_method
    def begin(self, worker: str, registration: str = "") -> bool:
        """Register a worker before it loads the model. Return False if it crashed too often or has no work."""
        self._registrations[worker] = registration
        self._starts[worker] = self._starts.get(worker, 0) + 1
        if self._starts[worker] > self._tries:
            self.report_broken_worker("the process died each time when it loaded the model or connected to other ranks")
            return False
        return worker in self._held or (not self._release_if_surplus(worker) and self.expects_work())

    @actor_method
    def next(self, worker: str, *, again: bool, registration: str = "") -> Training | None:
        """Return the training that the worker should run next, or None if no training is waiting.

        If `again` is True, the worker's unfinished training is returned for a retry, unless its attempts are used up.
        """
        self._reject_if_replaced(worker, registration)
        self._starts[worker] = 0
        turn = self._held.get(worker)
        if turn is not None and turn.must_stop:
            self._end(worker, turn.training.identity_id, STOPPED)
        elif turn is not None and again:
            if turn.step <= turn.best:
                turn.tries += 1
            turn.is_repeating = True
            turn.charge()  # The failed step and the wait for a new process are free.
            turn.best = max(turn.best, turn.step)
            if turn.tries <= self._tries:
                return turn.training
            turn.tries = self._tries
            self._end(worker, turn.training.identity_id, f"given up after {self._tries} tries: {turn.problem}")
        if not self._waiting or self._release_if_surplus(worker):
            return None
        self._held[worker] = Turn(self._waiting.popleft(), time.time())
        return self._held[worker].training

    @actor_method
    def report_progress(self, worker: str, step: int, metrics: Mapping[str, float], registration: str = "") -> bool:
        """Record the step and the metrics of a worker's current training, and return whether it must stop."""
        self._reject_if_replaced(worker, registration)
        if (turn := self._held.get(worker)) is None:
            return False
        turn.is_repeating &= step <= turn.best
        turn.charge()
        turn.step = step
        turn.metrics = metrics
        return turn.must_stop

    @actor_method
    def count_failure(self, worker: str, failure: Failure) -> None:
        """Add to the worker's failures in a row, which outlast its restarts, and stop the job if there are too many."""
        if error := self._streaks[worker].add(failure):
            self.stop_job(error)

    @actor_method
    def stop_job(self, error: EveryItemFails) -> None:
        """Stop all trainings. The driver then raises the error instead of failing their people."""
        self._stop = self._stop or error
        self.stop_all()

    @actor_method
    def stop_all(self) -> None:
        """Drop the waiting trainings, stop the running ones after their current step, and let the workers exit."""
        self._waiting.clear()
        self.stop([turn.training.identity_id for turn in self._held.values()])
        self.close()

    # Every rank may call the next three methods. A late call about an earlier identity is ignored.

    @actor_method
    def report_retryable_error(self, worker: str, identity_id: str, problem: str) -> None:
        """Record a possibly transient error in the worker's current training.

        The training stays assigned for a retry.
        """
        if (turn := self._held.get(worker)) and turn.training.identity_id == identity_id:
            turn.problem = problem

    @actor_method
    def end(
        self,
        worker: str,
        identity_id: str,
        error: str = "",
        metrics: Mapping[str, float] | None = None,
        registration: str = "",
    ) -> None:
        """Mark the worker's current training as ended. An empty `error` means success; any other is a final failure."""
        self._reject_if_replaced(worker, registration)
        self._end(worker, identity_id, error, metrics)

    def _end(self, worker: str, identity_id: str, error: str, metrics: Mapping[str, float] | None = None) -> None:
        if (turn := self._held.get(worker)) and turn.training.identity_id == identity_id:
            turn.charge()
            self._ended[identity_id] = TrainingOutcome(error, turn.tries, turn.seconds, metrics=metrics or {})
            del self._held[worker]
            if not error:
                self._streaks[worker].reset()

    @actor_method
    def end_out_of_memory(self, worker: str, identity_id: str, error: str, registration: str = "") -> None:
        """End the worker's training, hand the waiting ones back to the driver, and close the queue.

        An engine that was interrupted within a step cannot be trusted, so the driver continues in new processes.
        """
        self._reject_if_replaced(worker, registration)
        if (turn := self._held.get(worker)) and turn.training.identity_id == identity_id:
            ending = [identity_id, *(training.identity_id for training in self._waiting)]
            self._end(worker, identity_id, error)
            self.fail_waiting(error)
            self._ended |= {name: replace(self._ended[name], out_of_memory=True) for name in ending}
            self.close()

    @actor_method
    def abandon(self, worker: str, error: str) -> None:
        """End the training of a worker that will not return, if it has one."""
        if turn := self._held.get(worker):
            self._end(worker, turn.training.identity_id, error)

    @actor_method
    def fail_waiting(self, error: str) -> None:
        """End all trainings that have not started, because no worker is left."""
        while self._waiting:
            self._ended[self._waiting.popleft().identity_id] = TrainingOutcome(error, 0, 0.0)

    @actor_method
    def report_broken_worker(self, problem: str) -> None:
        """Record why a worker cannot train at all. Only the first such problem is kept.

        This closes the queue, because the driver learns of an abandoned training only when the trainer exits.
        """
        self._problem = self._problem or problem
        self.close()

    @actor_method
    def view(self) -> View:
        """Return a snapshot of the stage's state."""
        held = {turn.training.identity_id: turn for turn in self._held.values()}
        return View(
            held, self._ended, len(self._waiting), self._problem, len(self._starts), self._stop, len(self._released)
        )

    def _release_if_surplus(self, worker: str) -> bool:
        if is_surplus := len(self._held) >= self._limit:
            self._released.add(worker)
        else:
            self._released.discard(worker)
        return is_surplus

    def _reject_if_replaced(self, worker: str, registration: str) -> None:
        if self._registrations.get(worker, registration) != registration:
            raise ReplacedError(f"another process has taken over the work of {worker}")
