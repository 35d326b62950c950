"""Runs one Ray Train trainer, whose workers load the video model once and take their trainings from a queue.

torch and Ray Train are imported inside the functions, so that the driver starts without them.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import ray
from fsspec.implementations.local import LocalFileSystem
from pyarrow.fs import FSSpecHandler, PyFileSystem

from magicid import storage, storage_errors
from magicid.errors import GpuMemoryError, MagicIDError, StorageError, described
from magicid.recipe import Recipe
from magicid.runs.directory import Run
from ray_jobs.cluster import own_device, set_environment
from ray_jobs.imports import preload
from ray_jobs.placement import existing_nodes
from ray_jobs.process_limits import time_limit
from ray_jobs.training.turns import STOPPED, Training

PROGRESS_INTERVAL_S = 1.0
IDLE_POLL_S = 0.5  # how often a worker without a training asks an open queue for one
CONTROLLER_BYTES = 900 << 20  # memory of a Ray Train controller, in addition to its workers
ALL = "all"  # the name of the single trainer that holds all workers in a run without GPUs
CONNECT_S = 120.0  # the longest time that a token group may take for its first exchange
PLACEMENT_RETRIES = 10  # one-minute waits for all its workers; after a lost node, it then restarts with fewer


class _StoppedError(Exception):
    """Leaves the training loop after a step, on all ranks at once."""


def per_worker(recipe: Recipe) -> dict[str, float]:
    """Return the Ray resources that one training worker requests."""
    gpus = {"GPU": recipe.resources.worker_gpus} if recipe.resources.worker_gpus else {}
    return {"CPU": recipe.resources.worker_cpus, **gpus}


def fit(recipe: Recipe, run: Run, turns: Any, name: str, workers: int) -> None:
    """Run one Ray Train trainer until the queue `turns` has no more work for it.

    A trainer other than `ALL` that has more workers than a slot is a token group. Its workers are on one existing
    node, and it raises Ray Train's error instead of waiting if they cannot be placed.
    """
    from ray.train import FailureConfig, RunConfig, ScalingConfig
    from ray.train.torch import TorchConfig, TorchTrainer

    set_environment(recipe)  # Ray Train reads it in this process, which need not be the driver's
    resources = recipe.resources
    token_group = name != ALL and workers > resources.workers_per_slot
    distributed = token_group or resources.workers_per_slot > 1
    placement_retries = PLACEMENT_RETRIES if name == ALL else 0 if token_group else -1
    filesystem, path = storage.open_fs(run.path("ray_train"))  # with the run's own credentials and endpoints
    arrow = None if isinstance(filesystem, LocalFileSystem) else PyFileSystem(FSSpecHandler(filesystem))
    TorchTrainer(
        take_turns,
        train_loop_config={
            "recipe": recipe, "run": run, "turns": turns, "name": name, "distributed": distributed,
            "token_group": token_group,
        },
        torch_config=TorchConfig(backend=_backend(recipe) if distributed else "gloo"),
        scaling_config=ScalingConfig(  # type: ignore[call-arg]  # Type checkers see Ray's older class.
            num_workers=workers, use_gpu=resources.worker_gpus > 0, resources_per_worker=per_worker(recipe),
            placement_strategy="STRICT_PACK" if token_group else "PACK",
            label_selector=existing_nodes() if token_group else None,
        ),
        run_config=RunConfig(
            name=f"{name}-{time.time_ns()}", storage_path=path, storage_filesystem=arrow,
            # `Turns` limits the attempts per identity.
            failure_config=FailureConfig(  # type: ignore[call-arg]  # Type checkers see Ray's older class.
                max_failures=-1, controller_failure_limit=placement_retries
            ),
        ),
    ).fit()  # fmt: skip


# Ray Train's controller runs where `fit` is called, so this task moves it from the head to a node with CPUs and memory.
# The caller's signal handler keeps the controller alive, so `max_calls=1` ends the calling process after each call.
remote_fit = ray.remote(num_cpus=0.1, memory=CONTROLLER_BYTES, max_retries=-1, max_calls=1)(fit)


def _backend(recipe: Recipe) -> str:
    """Return the backend for workers that train together: "nccl" on whole physical GPUs, or else "gloo".

    Physical GPUs are detected by their accelerator type, which Ray does not report for merely logical GPUs.
    """
    real_gpus = any(name.startswith("accelerator_type:") for name in ray.cluster_resources())
    return "nccl" if real_gpus and recipe.resources.worker_gpus >= 1 else "gloo"


def take_turns(config: dict[str, Any]) -> None:
    """Run one Ray Train worker: load the model once, then train identities until the queue has no more work."""
    import ray.train.collective
    import ray.train.torch
    import torch

    recipe, turns, context = config["recipe"], config["turns"], ray.train.get_context()
    rank, distributed = context.get_world_rank(), config["distributed"]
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
        preload("ray_jobs.training.worker", "magicid.backbones.pipeline")
        from ray_jobs.training.worker import TrainingWorker

        # Ray Train alone would hand the node's first GPU to a worker that requested none.
        device = torch.device("cpu") if own_device() == "cpu" else ray.train.torch.get_device()
        if config["token_group"]:
            ray.train.collective.barrier()
            with time_limit(CONNECT_S):  # NCCL waits half an hour if the GPUs cannot reach each other
                torch.distributed.all_reduce(probe := torch.ones(1, device=device))
                probe.item()
        worker = TrainingWorker(recipe, config["run"], device, token_group=config["token_group"])
    except Exception as error:
        ray.get(turns.report_broken_worker.remote(described(error)))
        if distributed:  # the other ranks may be waiting for this one
            raise
        return
    last_report, again = 0.0, True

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
        if worker.engine.from_first(must_stop):
            raise _StoppedError

    while training := on_leader(next_training):
        again = False
        try:
            worker.train(training, report_progress)
        except _StoppedError:
            if is_leader:
                ray.get(turns.end.remote(name, training.identity_id, STOPPED))
        except Exception as error:
            outage = isinstance(error, StorageError) and storage_errors.outage(error)
            again = outage or not isinstance(error, MagicIDError)  # otherwise the training ends
            end = turns.end_out_of_memory if isinstance(error, GpuMemoryError) else turns.end
            report = turns.report_retryable_error if again else end
            ray.get(report.remote(name, training.identity_id, described(error)))
            if distributed:  # the other ranks may be in the middle of a step
                raise
        else:
            if is_leader:
                ray.get(turns.end.remote(name, training.identity_id))
