"""Who is trained next, by the workers of a stage. Without torch: its process is ready in a second."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from magicid.recipe import Resources


@dataclass(frozen=True)
class Training:
    """One person in one stage, as a worker is told of it.

    Attributes:
        stage: "sft" or "hpo".
        steps: of the stage.
        overrides: the person's own recipe keys.
        examples: what SFT trains on; HPO reads its pairs from the run.
    """

    identity_id: str
    stage: str
    steps: int
    overrides: Mapping[str, str] = field(default_factory=dict)
    examples: Sequence[Mapping[str, Any]] = ()


@dataclass
class Turn:
    """A person in a worker's hands."""

    training: Training
    since: float
    tries: int = 1
    step: int = 0
    best: int = 0  # the furthest step of earlier tries
    metrics: Mapping[str, float] = field(default_factory=dict)
    problem: str = "the process died each time"  # what the last try met


@dataclass(frozen=True)
class Ended:
    """How somebody's turn ended. `error` is empty where there is an adapter."""

    error: str
    tries: int
    seconds: float


@dataclass(frozen=True)
class View:
    """The state of a training stage.

    Attributes:
        held, ended: the trainings that are running and those that have ended, by identity id.
        waiting: the number of trainings that have not started.
        problem: why a worker cannot train at all; empty if all can.
        started: the number of workers that have received their resources.
    """

    held: dict[str, Turn]
    ended: dict[str, Ended]
    waiting: int
    problem: str
    started: int


class Turns:
    """People in their order. A worker that begins anew gets back whom it had in hand, `tries` times at most.

    A try that came further than the one before costs nothing: that was the machine's end, not the person's fault.
    """

    def __init__(self, trainings: Sequence[Training], tries: int) -> None:
        self._waiting, self._tries, self._problem = deque(trainings), tries, ""
        self._held: dict[str, Turn] = {}
        self._ended: dict[str, Ended] = {}
        self._starts: dict[str, int] = {}

    def begin(self, worker: str) -> bool:
        """A worker starts, before it loads the model; False: it died at that too often, or has nobody to train."""
        self._starts[worker] = self._starts.get(worker, 0) + 1
        if self._starts[worker] > self._tries:
            self.broken("the process died each time when it loaded the model")
            return False
        return bool(self._waiting or worker in self._held)

    def next(self, worker: str, *, again: bool) -> Training | None:
        """Whoever is next; `again`: whom the worker had in hand, if anybody: it has just started, or tries again."""
        self._starts[worker] = 0
        turn = self._held.get(worker)
        if turn is not None and again:
            turn.tries += turn.step <= turn.best
            turn.best = max(turn.best, turn.step)
            if turn.tries <= self._tries:
                return turn.training
            turn.tries = self._tries
            self.end(worker, turn.training.identity_id, f"given up after {self._tries} tries: {turn.problem}")
        if not self._waiting:
            return None
        self._held[worker] = Turn(self._waiting.popleft(), time.time())
        return self._held[worker].training

    def tell(self, worker: str, step: int, metrics: Mapping[str, float]) -> None:
        """How far a worker is."""
        if turn := self._held.get(worker):
            turn.step, turn.metrics = step, metrics

    # Of several workers that train a person together each may say this: one that is late, of whom they had before.

    def stumble(self, worker: str, identity_id: str, problem: str) -> None:
        """A worker's person met something that another try may not meet."""
        if (turn := self._held.get(worker)) and turn.training.identity_id == identity_id:
            turn.problem = problem

    def end(self, worker: str, identity_id: str, error: str = "") -> None:
        """A worker's person is done, or cannot be trained."""
        if (turn := self._held.get(worker)) and turn.training.identity_id == identity_id:
            self._ended[identity_id] = Ended(error, turn.tries, time.time() - turn.since)
            del self._held[worker]

    def broken(self, problem: str) -> None:
        """A worker cannot train anybody."""
        self._problem = self._problem or problem

    def view(self) -> View:
        """How the stage stands now."""
        held = {turn.training.identity_id: turn for turn in self._held.values()}
        return View(held, self._ended, len(self._waiting), self._problem, len(self._starts))


def slots_with_room(resources: Resources, slots: int, gpus: float) -> int:
    """Return how many of `slots` trainers a cluster with so many GPUs can run at once; at least 1.

    Once they run, a pass may request GPUs again: it can use those that are left over or arrive later.
    """
    share = resources.worker_gpus or 1.0
    workers = gpus * int(1 / share) if share < 1 else gpus / share  # a fraction never spans two GPUs
    return max(1, min(slots, int(workers / resources.workers_per_slot)))
