"""Keeps the trainer of a small model running from a job's first training stage to its last.

Starting Ray Train and its workers takes longer than SFT on a small model. A resident trainer starts while the photos
are encoded, and then serves SFT and every HPO round. Trainers that need GPUs or whole CPUs cannot stay, because clip
generation needs the same resources between the training stages.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from threading import Lock
from types import TracebackType
from typing import Self

import ray

from magicid.recipe import Recipe
from magicid.rewards import registry
from magicid.runs.directory import Run
from ray_jobs.training import trainers
from ray_jobs.training.trainers import IsWanted, OnEnd, OnProgress, SingleTrainer
from ray_jobs.training.turns import Training


def can_stay(recipe: Recipe, workers: int) -> bool:
    """Return whether `workers` idle training workers leave room for the other stages on any cluster.

    That is the case if the recipe uses no GPU, and the workers fit on one CPU together with a process of any pool.
    """
    resources = recipe.resources
    pools = [resources.generator, *(reward.pool(recipe) for reward in registry.declared(recipe).values())]
    if resources.worker_gpus or resources.workers_per_slot > 1 or any(pool.gpus for pool in pools):
        return False
    return workers * resources.worker_cpus + max(pool.cpus for pool in pools) <= 1


class JobTrainers:
    """Runs the training stages of one job, on a resident trainer if `can_stay` allows it, and otherwise on new ones.

    Leaving the context ends the resident trainer. `trainers.train` documents `is_wanted`. `adjust` adds the job's
    current memory settings to a new trainer's recipe.
    """

    def __init__(
        self,
        recipe: Recipe,
        run: Run,
        is_wanted: IsWanted = lambda _: True,
        adjust: Callable[[Recipe], Recipe] = lambda recipe: recipe,
    ) -> None:
        self._recipe = recipe
        self._adjust = adjust
        self._run = run
        self._is_wanted = is_wanted
        self._resident: SingleTrainer | None = None
        self._in_use = Lock()  # concurrent waves take turns with the resident trainer
        self._is_closed = False

    def prepare(self, people: int) -> None:
        """Start the resident trainer for this many people in the background, if the recipe allows one."""
        if people:
            with self._in_use:
                self._trainer_for(people)

    def train(self, trainings: Sequence[Training], on_progress: OnProgress, on_end: OnEnd) -> None:
        """Run the trainings and block until they have ended. `trainers.train` documents the callbacks and errors."""
        with self._in_use:
            if resident := self._trainer_for(len(trainings)):
                resident.train(trainings, on_progress, on_end, self._is_wanted)
                return
        trainers.train(self._adjust(self._recipe), self._run, trainings, on_progress, on_end, self._is_wanted)

    def _trainer_for(self, people: int) -> SingleTrainer | None:
        """Return a resident trainer with enough workers for these people, or None if it could not stay."""
        resources = self._recipe.resources
        workers = trainers.at_once(resources, people, ray.cluster_resources().get("CPU", 1.0))
        if self._resident and not (self._resident.workers >= workers and self._resident.is_usable()):
            self._resident.join()
            self._resident = None
        if not self._resident and not self._is_closed and can_stay(self._recipe, workers):
            self._resident = SingleTrainer(self._adjust(self._recipe), self._run, workers)
        return self._resident

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        self._is_closed = True
        if resident := self._resident:
            resident.close()
            if error is None:  # an interrupted job must not wait for a running training
                resident.join()
