"""Trains adapters with Ray Train. A worker loads the video model once and trains one identity after another.

A slot is the group of workers that trains one identity. With GPUs, or with several workers per slot, each slot has its
own Ray Train trainer, whose processes run on worker nodes. Losing a node therefore costs only the latest steps of one
identity. Otherwise, all workers belong to a single trainer.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import ray
import ray.train
import ray.train.collective
import ray.train.torch
import torch
from fsspec.implementations.local import LocalFileSystem
from pyarrow.fs import FSSpecHandler, PyFileSystem
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchConfig, TorchTrainer
from ray.util.placement_group import PlacementGroup, placement_group, remove_placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from magicid import storage, storage_errors
from magicid.errors import MagicIDError, StorageError, TrainingError, cause, described
from magicid.recipe import Recipe, Resources
from magicid.runs.directory import Run
from ray_jobs.cluster import WAITING_TRAINERS, own_device, set_environment
from ray_jobs.training.turns import Ended, Training, Turn, Turns, View, slots_with_room

PROGRESS_INTERVAL_S = 1.0
CONTROLLER_BYTES = 900 << 20  # memory of a Ray Train controller, in addition to its workers
ALL = "all"  # the name of the single trainer that holds all workers in a run without GPUs
LEAVE_S = 120.0  # the longest wait for trainers to exit after the last training has ended
PLACEMENT_RETRIES = 10  # one-minute waits for all its workers; after a lost node, it then restarts with fewer


def train(
    recipe: Recipe,
    run: Run,
    trainings: Sequence[Training],
    on_progress: Callable[[Turn], None],
    on_end: Callable[[str, Ended], None],
) -> None:
    """Run the given trainings on Ray Train workers, and block until all of them have ended.

    Args:
        on_progress: called every second with each running training.
        on_end: called once for each identity id, with the outcome of its training.

    Raises:
        TrainingError: the trainers failed before all identities were trained.
    """
    resources = recipe.resources
    on_driver_node = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    turns: Any = ray.remote(Turns).options(num_cpus=0, scheduling_strategy=on_driver_node).remote(  # type: ignore[attr-defined]
        trainings, resources.max_failures + 1
    )  # fmt: skip
    reported: set[str] = set()

    def poll() -> View:
        view: View = ray.get(turns.view.remote())
        for name, outcome in view.ended.items():
            if name not in reported:
                reported.add(name)
                on_end(name, outcome)
        return view

    max_trainers = at_once(resources, len(trainings), ray.cluster_resources().get("CPU", 1.0))
    reservations, trainers, problem = dict[Future[Any], PlacementGroup](), set[Future[Any]](), ""
    with ExitStack() as first_in_line:
        if resources.worker_gpus:
            first_in_line.enter_context(WAITING_TRAINERS)
        if resources.worker_gpus or resources.workers_per_slot > 1:
            for _ in range(
                max_trainers
            ):  # an autoscaler sees a pending group as demand, and no process has to wait for it
                reservation = placement_group([_per_worker(recipe)] * resources.workers_per_slot)
                reservations[reservation.ready().future()] = reservation
        else:
            trainers.add(ThreadPoolExecutor(1).submit(fit, recipe, run, turns, ALL, max_trainers))
        while reservations or trainers:
            completed, _ = futures.wait({*reservations, *trainers}, PROGRESS_INTERVAL_S, futures.FIRST_COMPLETED)
            view = poll()
            gpus = ray.cluster_resources().get("GPU", 0.0)
            if not view.waiting or view.started >= slots_with_room(resources, max_trainers, gpus):
                first_in_line.close()
            for turn in view.held.values():
                on_progress(turn)
            for future in completed:
                if future in reservations:
                    remove_placement_group(reservations.pop(future))
                    name = f"slot-{max_trainers - len(reservations)}"
                    trainers.add(remote_fit.remote(recipe, run, turns, name, resources.workers_per_slot).future())
                else:
                    trainers.remove(future)
                    if error := future.exception():  # the other trainers continue
                        problem = cause(error)
            if not view.waiting:
                for reservation in reservations.values():
                    remove_placement_group(reservation)
                reservations.clear()
                if not view.held:  # a pending trainer would wait for other waves and then find no work
                    futures.wait(trainers, LEAVE_S)
                    break
    view = poll()
    if view.waiting or view.held:
        raise TrainingError(view.problem or problem, "see the worker's log and `magicid check`")


def at_once(resources: Resources, people: int, cpus: float) -> int:
    """Return how many identities to train concurrently, when `people` are waiting and the cluster has `cpus` CPUs.

    `resources.slots` is the upper limit. In a CPU-only run with one worker per identity, all workers belong to one Ray
    Train trainer, which cannot start until all of them are scheduled. The number of CPUs is then a further limit.
    """
    limit = min(resources.slots or people, people)
    separate_trainers = resources.worker_gpus or resources.workers_per_slot > 1
    return limit if separate_trainers else min(limit, max(1, int(cpus / resources.worker_cpus)))


def _per_worker(recipe: Recipe) -> dict[str, float]:
    """Return the Ray resources that one training worker requests."""
    gpus = {"GPU": recipe.resources.worker_gpus} if recipe.resources.worker_gpus else {}
    return {"CPU": recipe.resources.worker_cpus, **gpus}


def fit(recipe: Recipe, run: Run, turns: Any, name: str, workers: int) -> None:
    """Run one Ray Train trainer until the queue `turns` has no more work for it."""
    set_environment(recipe)  # Ray Train reads it in this process, which need not be the driver's
    resources = recipe.resources
    filesystem, path = storage.open_fs(run.path("ray_train"))  # with the run's own credentials and endpoints
    arrow = None if isinstance(filesystem, LocalFileSystem) else PyFileSystem(FSSpecHandler(filesystem))
    TorchTrainer(
        take_turns,
        train_loop_config={"recipe": recipe, "run": run, "turns": turns, "name": name},
        torch_config=TorchConfig(backend=_backend(recipe)),
        scaling_config=ScalingConfig(
            num_workers=workers, use_gpu=resources.worker_gpus > 0, resources_per_worker=_per_worker(recipe)
        ),
        run_config=RunConfig(
            name=f"{name}-{time.time_ns()}", storage_path=path, storage_filesystem=arrow,
            # `Turns` limits the attempts per identity. Type checkers see Ray's older FailureConfig class.
            failure_config=FailureConfig(  # type: ignore[call-arg]
                max_failures=-1, controller_failure_limit=PLACEMENT_RETRIES if name == ALL else -1
            ),
        ),
    ).fit()  # fmt: skip


# Ray Train's controller runs where `fit` is called, so this task moves it from the head to a node with CPUs and memory.
# The caller's signal handler keeps the controller alive, so `max_calls=1` ends the calling process after each call.
remote_fit = ray.remote(num_cpus=0.1, memory=CONTROLLER_BYTES, max_retries=-1, max_calls=1)(fit)


def _backend(recipe: Recipe) -> str:
    """Return the torch.distributed backend: "nccl" for data-parallel training on whole physical GPUs, or else "gloo".

    Physical GPUs are detected by their accelerator type, which Ray does not report for merely logical GPUs.
    """
    real_gpus = any(name.startswith("accelerator_type:") for name in ray.cluster_resources())
    distributed = recipe.resources.workers_per_slot > 1
    return "nccl" if distributed and real_gpus and recipe.resources.worker_gpus >= 1 else "gloo"


def take_turns(config: dict[str, Any]) -> None:
    """Run one Ray Train worker: load the model once, then train identities from the queue until it is empty."""
    from ray_jobs.training.worker import TrainingWorker

    recipe, turns, context = config["recipe"], config["turns"], ray.train.get_context()
    rank, distributed = context.get_world_rank(), recipe.resources.workers_per_slot > 1
    is_leader, name = not distributed or rank == 0, config["name"] if distributed else f"{config['name']}-{rank}"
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

    if not on_leader(begin):
        return
    try:
        # Ray Train alone would hand the node's first GPU to a worker that requested none.
        device = torch.device("cpu") if own_device() == "cpu" else ray.train.torch.get_device()
        worker = TrainingWorker(recipe, config["run"], device)
    except Exception as error:
        ray.get(turns.report_broken_worker.remote(described(error)))
        if distributed:  # the other ranks may be waiting for this one
            raise
        return
    last_report, again = 0.0, True

    def next_training() -> Training | None:
        assigned: Training | None = ray.get(turns.next.remote(name, again=again))
        return assigned

    def report_progress(step: int, metrics: dict[str, float]) -> None:
        nonlocal last_report
        if is_leader and time.monotonic() - last_report > PROGRESS_INTERVAL_S:
            last_report = time.monotonic()
            turns.report_progress.remote(name, step, metrics)

    while training := on_leader(next_training):
        again = False
        try:
            worker.train(training, report_progress)
        except Exception as error:
            outage = isinstance(error, StorageError) and storage_errors.outage(error)
            again = outage or not isinstance(error, MagicIDError)  # otherwise the identity fails
            ray.get(
                (turns.report_retryable_error if again else turns.end).remote(
                    name, training.identity_id, described(error)
                )
            )
            if distributed:  # the other ranks may be in the middle of a step
                raise
        else:
            if is_leader:
                ray.get(turns.end.remote(name, training.identity_id))
