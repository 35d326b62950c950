"""The loop of a Ray Train worker, which loads the video model once and takes its trainings from a queue.

The worker talks to two actors. The queue `Turns` assigns one person's training at a time and counts its attempts. The
job's supervisor, which `GpuProcess` and its referee call, decides whether a failed training is repeated on other GPUs.
In a distributed trainer, all ranks train the same person: they split either the batch or, in a *token group*, each
clip's tokens.

torch and Ray Train are imported inside the functions, so that the driver starts without them.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import ray

from magicid._faults import BrokenProcess, EveryItemFails, Failure, Fault, fault_of, retry_outages
from magicid.errors import GpuMemoryError, MagicIDError, StorageError, error_message
from magicid.runs._fault_rule import KnownFailures
from magicid.runs._referee import Verdict
from ray_jobs.runtime.cluster import own_device
from ray_jobs.runtime.gpu_process import GpuProcess
from ray_jobs.runtime.imports import preload
from ray_jobs.runtime.node_check import mentioning_node
from ray_jobs.runtime.process_limits import time_limit
from ray_jobs.training.turns import STOPPED, Training, Turns

PROGRESS_INTERVAL_S = 1.0
IDLE_POLL_S = 0.5  # how often a worker without a training asks an open queue for one
CONNECT_S = 120.0  # the longest time that the ranks of a trainer may take for their first exchange


class _StoppedError(Exception):
    """Leaves the training loop after a step, on all ranks at once."""


def take_turns(config: dict[str, Any]) -> None:
    """Run one Ray Train worker: load the model once, then train identities until the queue has no more work."""
    import ray.train.collective
    import ray.train.torch
    import torch

    turns: Turns = config["turns"]
    recipe = config["recipe"]
    context = ray.train.get_context()
    rank = context.get_world_rank()
    distributed = config["distributed"]
    is_leader = not distributed or rank == 0
    name = config["name"] if distributed else f"{config['name']}-{rank}"
    if not distributed:
        torch.distributed.destroy_process_group()  # each worker trains its own identities

    def on_leader(call: Callable[[], Any]) -> Any:
        """Run `call` on the trainer's leading worker, and return its result on all workers."""
        result = call() if is_leader else None
        return ray.train.collective.broadcast_from_rank_zero(result) if distributed else result

    def begin() -> bool:
        try:
            return bool(ray.get(turns.begin.remote(name)))
        except ray.exceptions.RayActorError:  # the queue actor died, and the driver restarts the stage
            return False

    process = GpuProcess(config.get("workload", ""))
    try:
        process.ask_for_admission(team=on_leader(lambda: uuid.uuid4().hex) if distributed else "")
    except EveryItemFails as error:
        ray.get(turns.stop_job.remote(error))
    if distributed:  # A start counts only if no rank's GPU was refused.
        ray.train.collective.barrier()
    if not on_leader(begin):
        return
    try:
        preload("ray_jobs.training.worker", "magicid.models.backbones.pipeline")
        from ray_jobs.training.worker import TrainingWorker

        with process.loading(recipe.fleet.load_limit_s):
            # Ray Train alone would hand the node's first GPU to a worker that requested none.
            device = torch.device("cpu") if own_device() == "cpu" else ray.train.torch.get_device()
            if distributed:
                ray.train.collective.barrier()
                with time_limit(CONNECT_S):  # NCCL waits half an hour if the GPUs cannot reach each other
                    torch.distributed.all_reduce(probe := torch.ones(1, device=device))
                    probe.item()
            with mentioning_node():
                worker = TrainingWorker(recipe, config["run"], device, token_group=config["token_group"])
            if distributed:  # One rank's success must not count against a rank that needs more memory.
                ray.train.collective.barrier()
    except Exception as error:
        process.exit_if_broken(error)
        ray.get(turns.report_broken_worker.remote(error_message(error)))
        if distributed:  # the other ranks may be waiting for this one
            raise
        return
    last_report = 0.0
    again = True

    def next_training() -> Training | None:
        while True:
            assigned: Training | None = ray.get(turns.next.remote(name, again=again))
            if assigned or not ray.get(turns.expects_work.remote()):
                return assigned
            time.sleep(IDLE_POLL_S)

    def report_progress(step: int, metrics: dict[str, float]) -> None:
        nonlocal last_report
        must_stop = False
        if is_leader and time.monotonic() - last_report > PROGRESS_INTERVAL_S:
            last_report = time.monotonic()
            must_stop = ray.get(turns.report_progress.remote(name, step, metrics))
        if worker.engine.broadcast_object(must_stop):
            raise _StoppedError

    @mentioning_node(StorageError)
    def train(training: Training) -> None:
        # A rank cannot repeat a call alone, so after an outage all ranks restart from the checkpoint.
        retry_outages(lambda: worker.train(training, report_progress), lambda: not distributed)

    # A token group's failed training continues on one GPU, so it is no reason to stop the job.
    known_failures = None if config["token_group"] else KnownFailures(config["run"].location)
    referee = process.referee(name)
    while training := on_leader(next_training):
        again = False
        key = training.uri()
        referee.settle(except_key=key)
        try:
            referee.begin(key)
            train(training)
        except _StoppedError:
            referee.end(key)
            if is_leader:
                ray.get(turns.end.remote(name, training.identity_id, STOPPED))
        except Exception as error:
            if fault_of(error) is Fault.PROCESS:
                problem = BrokenProcess.after(error).problem
                ray.get(turns.report_retryable_error.remote(name, training.identity_id, problem))
                process.exit_if_broken(error)
            verdict = referee.judge(key, error)
            if verdict is Verdict.REPEAT:  # Ray Train restarts the slot on other GPUs, from the last checkpoint.
                ray.get(turns.report_retryable_error.remote(name, training.identity_id, error_message(error)))
                process.exit()
            referee.end(key)
            again = _report_error(turns, name, training, error, verdict, known_failures)
            if distributed:  # the other ranks may be in the middle of a step
                raise
        else:
            referee.finished(key)
            if is_leader:
                ray.get(turns.end.remote(name, training.identity_id))
    referee.settle()


def _report_error(
    turns: Turns,
    worker: str,
    training: Training,
    error: Exception,
    verdict: Verdict,
    known_failures: KnownFailures | None,
) -> bool:
    """Report a training's error to the queue, and return whether the training is retried."""
    person = training.identity_id
    fault = fault_of(error)
    if isinstance(error, GpuMemoryError):
        ray.get(turns.end_out_of_memory.remote(worker, person, error_message(error)))
        return False
    failure = Failure.of(error, [person])
    if failure and known_failures and (fault is not Fault.ITEM or known_failures.add(training.uri())):
        # All ranks and attempts of one person count once.
        ray.get(turns.count_failure.remote(worker, replace(failure, people=frozenset([person]))))
    is_final = fault is Fault.ITEM and (isinstance(error, MagicIDError) or verdict is Verdict.CONFIRMED)
    report = turns.end if is_final else turns.report_retryable_error
    ray.get(report.remote(worker, person, error_message(error)))
    return not is_final
