"""Trains adapters with Ray Train. A worker loads the video model once and trains one identity after another.

With GPUs, each slot has its own trainer, whose processes run on worker nodes, so a lost node costs the latest steps of
one identity only. Without GPUs, one trainer has all workers.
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

TELL_S = 1.0
CONTROLLER_BYTES = 900 << 20  # what a trainer takes beside its workers
ALL = "all"  # the trainer that has all workers
LEAVE_S = 120.0  # so long at most trainers take to end when everybody is trained
NO_ROOM = 10  # minutes that it waits for room for all of them; a machine may be lost for good, and fewer begin then


def train(
    recipe: Recipe,
    run: Run,
    trainings: Sequence[Training],
    show: Callable[[Turn], None],
    over: Callable[[str, Ended], None],
) -> None:
    """Train these identities through one stage.

    Args:
        show: called every second with each running training.
        over: called once for each identity id, with the outcome of its training.

    Raises:
        TrainingError: the trainers failed before all identities were trained.
    """
    resources = recipe.resources
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    turns: Any = ray.remote(Turns).options(num_cpus=0, scheduling_strategy=here).remote(  # type: ignore[attr-defined]
        trainings, resources.max_failures + 1
    )  # fmt: skip
    told: set[str] = set()

    def look() -> View:
        view: View = ray.get(turns.view.remote())
        for name, how in view.ended.items():
            if name not in told:
                told.add(name)
                over(name, how)
        return view

    most = at_once(resources, len(trainings), ray.cluster_resources().get("CPU", 1.0))
    places, trainers, problem = dict[Future[Any], PlacementGroup](), set[Future[Any]](), ""
    with ExitStack() as first_in_line:
        if resources.worker_gpus:
            first_in_line.enter_context(WAITING_TRAINERS)
        if resources.worker_gpus or resources.workers_per_slot > 1:
            for _ in range(most):  # an autoscaler sees a pending group as demand, and no process has to wait for it
                place = placement_group([_per_worker(recipe)] * resources.workers_per_slot)
                places[place.ready().future()] = place
        else:
            trainers.add(ThreadPoolExecutor(1).submit(fit, recipe, run, turns, ALL, most))
        while places or trainers:
            news, _ = futures.wait({*places, *trainers}, TELL_S, futures.FIRST_COMPLETED)
            view = look()
            gpus = ray.cluster_resources().get("GPU", 0.0)
            if not view.waiting or view.started >= slots_with_room(resources, most, gpus):
                first_in_line.close()
            for turn in view.held.values():
                show(turn)
            for each in news:
                if each in places:
                    remove_placement_group(places.pop(each))
                    name = f"slot-{most - len(places)}"
                    trainers.add(elsewhere.remote(recipe, run, turns, name, resources.workers_per_slot).future())
                else:
                    trainers.remove(each)
                    if error := each.exception():  # the others go on
                        problem = cause(error)
            if not view.waiting:
                for place in places.values():
                    remove_placement_group(place)
                places.clear()
                if not view.held:  # a trainer without room would wait for other waves, to find nobody left
                    futures.wait(trainers, LEAVE_S)
                    break
    view = look()
    if view.waiting or view.held:
        raise TrainingError(view.problem or problem, "see the worker's log and `magicid check`")


def at_once(resources: Resources, people: int, cpus: float) -> int:
    """How many of these people are trained at the same time, on a cluster with so many CPUs.

    Where one trainer has all workers, it waits until there is room for each of them.
    """
    most = min(resources.slots or people, people)
    apart = resources.worker_gpus or resources.workers_per_slot > 1
    return most if apart else min(most, max(1, int(cpus / resources.worker_cpus)))


def _per_worker(recipe: Recipe) -> dict[str, float]:
    """What one worker asks of a machine."""
    gpus = {"GPU": recipe.resources.worker_gpus} if recipe.resources.worker_gpus else {}
    return {"CPU": recipe.resources.worker_cpus, **gpus}


def fit(recipe: Recipe, run: Run, turns: Any, name: str, workers: int) -> None:
    """One trainer, until nobody is left."""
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
            # `Turns` counts tries, of people and not of trainers. Ray shows type checkers its older class.
            failure_config=FailureConfig(  # type: ignore[call-arg]
                max_failures=-1, controller_failure_limit=NO_ROOM if name == ALL else -1
            ),
        ),
    ).fit()  # fmt: skip


# Its own processes live where `fit` is called: on any machine with CPUs and memory for them, not on the head. They stay
# as long as the process that called it, whose handler of signals refers to them: so that one ends with the call.
elsewhere = ray.remote(num_cpus=0.1, memory=CONTROLLER_BYTES, max_retries=-1, max_calls=1)(fit)


def _backend(recipe: Recipe) -> str:
    """NCCL where workers that share a model have cards of their own; Ray names the kind of real ones alone."""
    cards = any(name.startswith("accelerator_type:") for name in ray.cluster_resources())
    together = recipe.resources.workers_per_slot > 1
    return "nccl" if together and cards and recipe.resources.worker_gpus >= 1 else "gloo"


def take_turns(config: dict[str, Any]) -> None:
    """The train function of one worker."""
    from ray_jobs.training.worker import TrainingWorker

    recipe, turns, context = config["recipe"], config["turns"], ray.train.get_context()
    rank, together = context.get_world_rank(), recipe.resources.workers_per_slot > 1
    speaks, name = not together or rank == 0, config["name"] if together else f"{config['name']}-{rank}"
    if not together:
        torch.distributed.destroy_process_group()  # each trains people of its own

    def asked(call: Callable[[], Any]) -> Any:
        """What one worker of a trainer hears, all of them know."""
        answer = call() if speaks else None
        return ray.train.collective.broadcast_from_rank_zero(answer) if together else answer

    def begin() -> bool:
        try:
            return bool(ray.get(turns.begin.remote(name)))
        except ray.exceptions.RayActorError:  # it is gone, and what it knew: others do this stage anew
            return False

    if not asked(begin):
        return
    try:
        # Ray Train alone would hand the node's first GPU to a worker that requested none.
        device = torch.device("cpu") if own_device() == "cpu" else ray.train.torch.get_device()
        worker = TrainingWorker(recipe, config["run"], device)
    except Exception as error:
        ray.get(turns.broken.remote(described(error)))
        if together:  # the others may wait for it
            raise
        return
    told, again = 0.0, True

    def following() -> Training | None:
        found: Training | None = ray.get(turns.next.remote(name, again=again))
        return found

    def tell(step: int, metrics: dict[str, float]) -> None:
        nonlocal told
        if speaks and time.monotonic() - told > TELL_S:
            told = time.monotonic()
            turns.tell.remote(name, step, metrics)

    while training := asked(following):
        again = False
        try:
            worker.train(training, tell)
        except Exception as error:
            away = isinstance(error, StorageError) and storage_errors.outage(error)
            again = away or not isinstance(error, MagicIDError)  # else this person stops, with the last good checkpoint
            ray.get((turns.stumble if again else turns.end).remote(name, training.identity_id, described(error)))
            if together:  # the others may be in the middle of a step
                raise
        else:
            if speaks:
                ray.get(turns.end.remote(name, training.identity_id))
