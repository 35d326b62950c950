"""Starts the Ray Train trainers of a training stage, and follows their progress from the driver.

A slot is the group of workers that trains one identity. With GPUs, or with several workers per slot, each slot has its
own Ray Train trainer, whose processes run on worker nodes. Losing a node therefore costs only the latest steps of one
identity. Otherwise, all workers belong to a single trainer. `resident.py` keeps that trainer between stages.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, placement_group, remove_placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from magicid.errors import TrainingError, cause
from magicid.recipe import Recipe, Resources
from magicid.runs.directory import Run
from ray_jobs.cluster import WAITING_TRAINERS
from ray_jobs.training.ray_train import ALL, PROGRESS_INTERVAL_S, fit, per_worker, remote_fit
from ray_jobs.training.turns import Ended, Training, Turn, Turns, View, slots_with_room

LEAVE_S = 120.0  # the longest wait for trainers to exit after the last training has ended

OnProgress = Callable[[Turn], None]
OnEnd = Callable[[str, Ended], None]
IsWanted = Callable[[str], bool]


def train(
    recipe: Recipe,
    run: Run,
    trainings: Sequence[Training],
    on_progress: OnProgress,
    on_end: OnEnd,
    is_wanted: IsWanted = lambda _: True,
) -> None:
    """Run the given trainings on new Ray Train workers, and block until all of them have ended.

    Args:
        on_progress: called every second with each running training.
        on_end: called once for each identity id, with the outcome of its training.
        is_wanted: called every second with each unfinished identity id. If it returns False, that training ends with
            an error after its current step, or never starts.

    Raises:
        TrainingError: the trainers failed before all identities were trained.
    """
    slots = at_once(recipe.resources, len(trainings), ray.cluster_resources().get("CPU", 1.0))
    if _trainer_per_slot(recipe.resources):
        _train_in_slots(recipe, run, trainings, slots, on_progress, on_end, is_wanted)
        return
    trainer = SingleTrainer(recipe, run, slots)
    trainer.train(trainings, on_progress, on_end, is_wanted)
    trainer.join()


class SingleTrainer:
    """One Ray Train trainer on CPUs, in which each worker trains its own identities.

    The workers start at once, load the model, and wait for trainings until `close` is called or a worker breaks.
    """

    def __init__(self, recipe: Recipe, run: Run, workers: int) -> None:
        self.workers = workers
        self._turns = start_queue(recipe, [], is_open=True)
        self._fit = ThreadPoolExecutor(1).submit(fit, recipe, run, self._turns, ALL, workers)

    def is_usable(self) -> bool:
        """Return whether the workers still accept trainings."""
        try:
            return not self._fit.done() and bool(ray.get(self._turns.expects_work.remote()))
        except ray.exceptions.RayActorError:
            return False

    def train(self, trainings: Sequence[Training], on_progress: OnProgress, on_end: OnEnd, is_wanted: IsWanted) -> None:
        """Run the trainings as the function `train` does. After an error, the trainer is closed."""
        try:
            ray.get(self._turns.add.remote(trainings))
            poll = poller(self._turns, trainings, on_progress, on_end, is_wanted)
            while True:
                has_exited = bool(futures.wait([self._fit], PROGRESS_INTERVAL_S).done)
                if (view := poll()).is_finished:
                    return
                if has_exited:
                    error = self._fit.exception()
                    raise _unfinished(view, cause(error) if error else "")
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Let the workers exit once the queue is empty, without waiting for them."""
        self._turns.close.remote()

    def join(self) -> None:
        """Close the trainer, and wait until its workers have released their resources."""
        self.close()
        futures.wait([self._fit], LEAVE_S)


def _train_in_slots(
    recipe: Recipe,
    run: Run,
    trainings: Sequence[Training],
    slots: int,
    on_progress: OnProgress,
    on_end: OnEnd,
    is_wanted: IsWanted,
) -> None:
    """Run the trainings on up to `slots` trainers, each of which starts once Ray has room for its workers."""
    resources, turns = recipe.resources, start_queue(recipe, trainings, is_open=False)
    poll = poller(turns, trainings, on_progress, on_end, is_wanted)
    reservations, trainers, problem = dict[Future[Any], PlacementGroup](), set[Future[Any]](), ""
    with ExitStack() as first_in_line:
        if resources.worker_gpus:
            first_in_line.enter_context(WAITING_TRAINERS.waiting())
        for _ in range(slots):  # an autoscaler sees a pending group as demand, and no process has to wait for it
            reservation = placement_group([per_worker(recipe)] * resources.workers_per_slot)
            reservations[reservation.ready().future()] = reservation
        while reservations or trainers:
            completed, _ = futures.wait({*reservations, *trainers}, PROGRESS_INTERVAL_S, futures.FIRST_COMPLETED)
            view = poll()
            gpus = ray.cluster_resources().get("GPU", 0.0)
            if not view.waiting or view.started >= slots_with_room(resources, slots, gpus):
                first_in_line.close()
            for future in completed:
                if future in reservations:
                    remove_placement_group(reservations.pop(future))
                    name = f"slot-{slots - len(reservations)}"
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
    if not (view := poll()).is_finished:
        raise _unfinished(view, problem)


def at_once(resources: Resources, people: int, cpus: float) -> int:
    """Return how many identities to train concurrently, when `people` are waiting and the cluster has `cpus` CPUs.

    `resources.slots` is the upper limit. In a CPU-only run with one worker per identity, all workers belong to one Ray
    Train trainer, which cannot start until all of them are scheduled. The number of CPUs is then a further limit.
    """
    limit = min(resources.slots or people, people)
    return limit if _trainer_per_slot(resources) else min(limit, max(1, int(cpus / resources.worker_cpus)))


def _trainer_per_slot(resources: Resources) -> bool:
    return bool(resources.worker_gpus or resources.workers_per_slot > 1)


def start_queue(recipe: Recipe, trainings: Sequence[Training], *, is_open: bool) -> Any:
    """Start a `Turns` actor on the driver's node, where it survives the loss of any worker node."""
    on_driver_node = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    queue: Any = ray.remote(Turns)
    return queue.options(num_cpus=0, scheduling_strategy=on_driver_node).remote(
        trainings, recipe.resources.max_failures + 1, is_open
    )


def poller(
    turns: Any, trainings: Sequence[Training], on_progress: OnProgress, on_end: OnEnd, is_wanted: IsWanted
) -> Callable[[], View]:
    """Return a function that stops unwanted trainings, reports running and newly ended ones, and returns the state."""
    unfinished = {training.identity_id for training in trainings}

    def poll() -> View:
        if unwanted := [name for name in unfinished if not is_wanted(name)]:
            ray.get(turns.stop.remote(unwanted))
        view: View = ray.get(turns.view.remote())
        for name, outcome in view.ended.items():
            if name in unfinished:
                unfinished.remove(name)
                on_end(name, outcome)
        for turn in view.held.values():
            on_progress(turn)
        return view

    return poll


def _unfinished(view: View, trainer_error: str) -> TrainingError:
    return TrainingError(view.problem or trainer_error, "see the worker's log and `magicid check`")
