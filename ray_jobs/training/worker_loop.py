"""The loop of a Ray Train worker, which loads the video model once and takes its trainings from a queue.

The worker talks to two actors. The queue `Turns` assigns one person's training at a time and counts its attempts. The
job's supervisor, which `GpuProcess` and its referee call, decides whether a failed training is repeated on other GPUs.
In a distributed trainer, all ranks train the same person: they split either the batch or, in a *token group*, each
clip's tokens. A worker whose claim has ended (`runtime/claims.py`) exits after its current step.

torch and Ray Train are imported inside the functions, so that the driver starts without them.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NotRequired, TypedDict, cast

import ray

from magicid._faults import BrokenProcess, EveryItemFails, Failure, Fault, fault_of, retry_outages
from magicid.errors import GpuMemoryError, MagicIDError, StorageError, error_message
from magicid.models._training_weights import download_training_weights
from magicid.recipe import Recipe
from magicid.runs._fault_rule import KnownFailures
from magicid.runs._referee import Ruling
from magicid.runs.directory import Run
from magicid.utils._claims import holding
from ray_jobs.runtime.claims import ClaimEnded, WorkerClaim
from ray_jobs.runtime.cluster import own_device
from ray_jobs.runtime.gpu_process import GpuProcess
from ray_jobs.runtime.imports import preload
from ray_jobs.runtime.node_check import mentioning_node
from ray_jobs.runtime.process_limits import time_limit
from ray_jobs.training.turns import STOPPED, ReplacedError, Training, Turns

if TYPE_CHECKING:
    import torch

    from ray_jobs.training.worker import TrainingWorker


_log = logging.getLogger(__name__)

PROGRESS_INTERVAL_S = 1.0
IDLE_POLL_S = 0.5  # how often a worker without a training asks an open queue for one
CONNECT_S = 120.0  # the longest time that the ranks of a trainer may take for their first exchange


class TrainerConfig(TypedDict):
    """The settings that all workers of one Ray Train trainer receive.

    Attributes:
        name: the trainer's name in the queue.
        distributed: whether the workers train one person together, instead of one person each.
        token_group: whether distributed workers split each clip's tokens, instead of the batch.
        workload: the stage's name at the supervisor, without which no failure is judged.
    """

    recipe: Recipe
    run: Run
    turns: Turns
    name: str
    distributed: bool
    token_group: bool
    workload: NotRequired[str]


def take_turns(config: TrainerConfig) -> None:
    """Run one Ray Train worker: load the model once, then train identities until the queue has no more work."""
    team = _Team(config["name"], is_distributed=config["distributed"])
    process = GpuProcess(config.get("workload", ""))
    if not _register(config["turns"], team, process):
        return
    try:
        worker = _load_worker(config, team, process)
    except Exception as error:
        process.exit_if_broken(error)
        ray.get(config["turns"].report_broken_worker.remote(error_message(error)))
        if team.is_distributed:  # The other ranks may be waiting for this one.
            raise
        return
    _TrainingLoop(config, team, process, worker).run()


class _Team:
    """The workers that train the same person as this one. Outside a distributed trainer, that is this worker alone.

    Attributes:
        name: the team's name in the queue.
        registration: distinguishes this start of the team from its earlier and later ones.
        is_leader: whether this worker takes the team's trainings from the queue, and reports their progress.
        claim: the team's right to write into the run. It is None until the team has registered, and without a driver.
    """

    def __init__(self, trainer_name: str, *, is_distributed: bool) -> None:
        import ray.train.collective
        import torch

        rank = ray.train.get_context().get_world_rank()
        self.is_distributed = is_distributed
        self.is_leader = not is_distributed or rank == 0
        self.name = trainer_name if is_distributed else f"{trainer_name}-{rank}"
        self.registration = self.on_leader(lambda: uuid.uuid4().hex)
        self.claim: WorkerClaim | None = None
        if not is_distributed:
            torch.distributed.destroy_process_group()

    def confirm_claim(self) -> None:
        """Raise ClaimEnded if the team must stop. During an outage, it continues until its next write."""
        if self.claim:
            with suppress(StorageError):
                self.claim.confirm()

    def on_leader[T](self, call: Callable[[], T]) -> T:
        """Run `call` on the leader, and return its result on all workers."""
        if not self.is_distributed:
            return call()
        return cast(T, ray.train.collective.broadcast_from_rank_zero(call() if self.is_leader else None))

    def barrier(self) -> None:
        """Wait for all workers. Unlike torch's barrier, this has no timeout. Ray Train ends it if a worker dies."""
        if self.is_distributed:
            ray.train.collective.barrier()

    def connect(self, device: torch.device) -> None:
        """Exchange a first tensor, or exit. NCCL would wait half an hour for GPUs that cannot reach each other."""
        import torch

        if self.is_distributed:
            self.barrier()
            with time_limit(CONNECT_S):
                probe = torch.ones(1, device=device)
                torch.distributed.all_reduce(probe)
                probe.item()


def _register(turns: Turns, team: _Team, process: GpuProcess) -> bool:
    """Register with the supervisor and the queue, and return whether the team should load the model."""

    def begin() -> tuple[bool, WorkerClaim | None]:
        try:
            stage = ray.get(turns.stage_claim.remote())
            claim = retry_outages(lambda: stage.take(team.name)) if stage else None
            return bool(ray.get(turns.begin.remote(team.name, team.registration))), claim
        except ray.exceptions.RayActorError, ClaimEnded:  # The driver restarts the stage, if it still runs.
            return False, None

    try:
        process.ask_for_admission(team=team.registration if team.is_distributed else "")
    except EveryItemFails as error:
        ray.get(turns.stop_job.remote(error))
    team.barrier()  # A start counts only if no rank's GPU was refused.
    has_work, team.claim = team.on_leader(begin)
    return has_work


def _load_worker(config: TrainerConfig, team: _Team, process: GpuProcess) -> TrainingWorker:
    """Load the model on all of the team's workers, within `fleet.load_limit_s`."""
    import ray.train.torch
    import torch

    preload("ray_jobs.training.worker", "magicid.models.backbones.pipeline")
    from ray_jobs.training.worker import TrainingWorker

    recipe = config["recipe"]
    # A rank cannot see another node's download advance, so the wait for that download must be outside all limits.
    with process.loading(limit_s=0):
        if team.is_distributed:
            with time_limit(recipe.fleet.load_limit_s), mentioning_node():
                download_training_weights(recipe)
            team.barrier()
        with time_limit(recipe.fleet.load_limit_s):
            # Ray Train alone would hand the node's first GPU to a worker that requested none.
            device = torch.device("cpu") if own_device() == "cpu" else ray.train.torch.get_device()
            team.connect(device)
            with mentioning_node():
                worker = TrainingWorker(recipe, config["run"], device, token_group=config["token_group"])
            team.barrier()  # One rank's success must not count against a rank that needs more memory.
    return worker


class _StoppedError(Exception):
    """Leaves a training after a step, on all ranks at once."""


class _TrainingLoop:
    """Runs the queue's trainings on a loaded worker, and reports each outcome to the supervisor and the queue."""

    def __init__(self, config: TrainerConfig, team: _Team, process: GpuProcess, worker: TrainingWorker) -> None:
        self._turns = config["turns"]
        self._team = team
        self._process = process
        self._worker = worker
        self._referee = process.referee(team.name)
        # A token group's failed training continues on one GPU, so it is no reason to stop the job.
        self._known_failures = None if config["token_group"] else KnownFailures(config["run"].location)
        self._should_retry = True  # A new process continues the training that its predecessor left.
        self._reported_at = 0.0
        self._metrics: dict[str, float] = {}

    def run(self) -> None:
        """Train until the queue has no more work. A distributed worker raises a training's error."""
        with self._exiting_without_claim(), holding(self._team.claim):
            while training := self._team.on_leader(self._next_training):
                self._attempt(training)
        self._referee.settle()

    def _next_training(self) -> Training | None:
        team = self._team
        while True:
            call = self._turns.next.remote(team.name, again=self._should_retry, registration=team.registration)
            assigned: Training | None = ray.get(call)
            if assigned or not ray.get(self._turns.expects_work.remote()):
                return assigned
            try:
                team.confirm_claim()
            except ClaimEnded:
                return None
            time.sleep(IDLE_POLL_S)

    def _attempt(self, training: Training) -> None:
        team = self._team
        key = training.uri()
        self._should_retry = False
        self._metrics = {}
        self._referee.settle(except_key=key)
        # A worker trains many people, and a crash leaves no other sign of whose training it ended.
        _log.info("training %s/%s starts", training.identity_id, training.folder)
        try:
            self._referee.begin(key)
            self._train(training)
        except _StoppedError:
            self._referee.end(key)
            if team.is_leader:
                self._end(training, STOPPED)
        except Exception as error:
            _log.exception("training %s/%s failed", training.identity_id, training.folder)
            ruling = self._judge_or_exit(training, error)
            self._should_retry = self._report_error(training, error, ruling)
            if team.is_distributed:  # The other ranks may be in the middle of a step.
                raise
        else:
            self._referee.finished(key)
            if team.is_leader:
                self._end(training, metrics=self._metrics)

    def _end(self, training: Training, error: str = "", metrics: dict[str, float] | None = None) -> None:
        ray.get(self._turns.end.remote(self._team.name, training.identity_id, error, metrics, self._team.registration))

    def _train(self, training: Training) -> None:
        # A rank cannot repeat a call alone, so after an outage all ranks restart from the checkpoint.
        can_repeat = not self._team.is_distributed
        with mentioning_node(StorageError):
            train = partial(self._worker.train, training, self._report_progress, self._later_trainings)
            retry_outages(train, lambda: can_repeat)

    def _later_trainings(self) -> float:
        return float(ray.get(self._turns.waiting_per_worker.remote()))

    def _report_progress(self, step: int, metrics: dict[str, float]) -> None:
        self._metrics = metrics
        team = self._team
        must_stop = False
        if team.is_leader and time.monotonic() - self._reported_at > PROGRESS_INTERVAL_S:
            self._reported_at = time.monotonic()
            with self._exiting_without_claim():  # A replacement must not count as a failed training.
                must_stop = ray.get(self._turns.report_progress.remote(team.name, step, metrics, team.registration))
            if not must_stop:
                team.confirm_claim()
        if self._worker.engine.broadcast_object(must_stop):
            raise _StoppedError

    @contextmanager
    def _exiting_without_claim(self) -> Iterator[None]:
        try:
            yield
        except (ReplacedError, ClaimEnded) as error:
            reason = error if isinstance(error, ClaimEnded) else "another process has taken over"
            _log.warning("the worker %s exits, because %s", self._team.name, reason)
            # If this process's controller is still alive, Ray Train restarts the worker, which registers again.
            self._process.exit()

    def _judge_or_exit(self, training: Training, error: Exception) -> Ruling:
        """Return the supervisor's ruling on an error, or exit if the training must continue in another process."""
        if fault_of(error) is Fault.PROCESS:
            self._keep_for_retry(training, BrokenProcess.after(error).problem)
            self._process.exit_if_broken(error)
        ruling = self._referee.judge(training.uri(), error)
        if ruling is Ruling.REPEAT:  # Ray Train restarts the slot on other GPUs, from the last checkpoint.
            self._keep_for_retry(training, error_message(error))
            self._process.exit()
        self._referee.end(training.uri())
        return ruling

    def _report_error(self, training: Training, error: Exception, ruling: Ruling) -> bool:
        """Report a training's error to the queue, and return whether the training is retried."""
        team = self._team
        person = training.identity_id
        fault = fault_of(error)
        if isinstance(error, GpuMemoryError):
            ray.get(self._turns.end_out_of_memory.remote(team.name, person, error_message(error), team.registration))
            return False
        failure = Failure.of(error, [person])
        if failure and self._known_failures and (fault is not Fault.ITEM or self._known_failures.add(training.uri())):
            # All ranks and attempts of one person count once.
            ray.get(self._turns.count_failure.remote(team.name, replace(failure, people=frozenset([person]))))
        if fault is Fault.ITEM and (isinstance(error, MagicIDError) or ruling is Ruling.CONFIRMED):
            self._end(training, error_message(error))
            return False
        self._keep_for_retry(training, error_message(error))
        return True

    def _keep_for_retry(self, training: Training, problem: str) -> None:
        ray.get(self._turns.report_retryable_error.remote(self._team.name, training.identity_id, problem))
