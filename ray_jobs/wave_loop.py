"""The driver's main loop, which starts a wave whenever `waves.py` finds room, and evaluates the published people.

    waiting ─▶ a wave, in its own thread ─▶ published ─▶ the evaluation, in its own thread ─▶ done

A wave ends with its publications, so nobody waits for an evaluation. One evaluation runs at a time, for the people of
any waves. It is paused when it must give up GPUs or one of its people, and later resumes with the missing clips.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any

import ray

from magicid.errors import StorageError
from magicid.people.manifests import ManifestRow
from magicid.runs import handover
from ray_jobs import measuring, method, waves
from ray_jobs.clips.pause import Pause, PausedError
from ray_jobs.job import Job
from ray_jobs.wave_member import WaveMember

POLL_S = 5.0  # how often the driver checks its waves, and looks for cancellations and deletions


@dataclass
class _Evaluation:
    """A running evaluation. `limit` is the result of `waves.evaluation_limit` with which it started."""

    future: Future[None]
    people: list[WaveMember]
    limit: int | None


class WaveLoop:
    """Processes all identities of a job, including those that arrive while it runs.

    `Arrivals.finish_wave` is called exactly once for each started person, when no worker can write for them any more.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._pause = Pause(job.run, job.name)
        self._waves: dict[Future[None], list[ManifestRow]] = {}  # each with the people whom it has not published
        self._published: SimpleQueue[WaveMember] = SimpleQueue()  # filled by the waves' threads
        self._unevaluated: list[WaveMember] = []
        self._evaluation: _Evaluation | None = None

    def run(self) -> None:
        """Return when no work is left. An error of a wave or of an evaluation is raised."""
        job = self._job
        manifest_s = job.recipe.fleet.manifest_s
        last_read = time.monotonic()
        while True:
            job.lease.check()
            if time.monotonic() - last_read > manifest_s:
                job.arrivals.refresh()
                last_read = time.monotonic()
            else:
                job.arrivals.poll()
            gpus = ray.cluster_resources().get("GPU", 0.0)
            self._release_unevaluated()
            self._start_waves(gpus)
            with suppress(StorageError):  # the next round tries again
                self._start_or_pause_evaluation(gpus)
            running = [*self._waves, self._evaluation.future] if self._evaluation else [*self._waves]
            if running:
                wait(running, min(POLL_S, manifest_s), FIRST_COMPLETED)
            elif self._unevaluated:
                time.sleep(POLL_S)
            else:
                return
            self._collect_waves()
            self._collect_evaluation()
            if not (self._waves or self._evaluation):  # the job may end now, and commands may have waited for this
                job.arrivals.refresh()
            job.accounts.report()

    def _in_training(self) -> list[int]:
        """Return how many people each running wave is still training."""
        return [sum(self._job.arrivals.is_wanted(row.id) for row in rows) for rows in self._waves.values()]

    def _start_waves(self, gpus: float) -> None:
        job = self._job
        if not job.arrivals.people and handover.is_requested(job.run):
            return
        while size := waves.room(job.recipe, gpus, self._in_training()):
            if not (rows := job.arrivals.start_wave(size)):
                return
            self._waves[_in_thread(method.customize, job, rows, self._published.put)] = rows

    def _collect_waves(self) -> None:
        """Take over the people whom the waves have published, and release the others of each wave that has ended."""
        ended = [wave for wave in self._waves if wave.done()]  # first, so that all their publications are queued
        while not self._published.empty():
            self._unevaluated.append(person := self._published.get())
            self._waves = {wave: [row for row in rows if row.id != person.id] for wave, rows in self._waves.items()}
        for wave in ended:
            self._job.arrivals.finish_wave(self._waves.pop(wave))
            wave.result()

    def _needs_evaluation(self, person: WaveMember) -> bool:
        arrivals = self._job.arrivals
        return arrivals.is_wanted(person.id) and not arrivals.awaits_further_version(person.id)

    def _release_unevaluated(self) -> None:
        """Release the queued people who have ended, and those whose further version must not wait."""
        released = {person.id: person.row for person in self._unevaluated if not self._needs_evaluation(person)}
        if not released:
            return
        for name in filter(self._job.arrivals.is_wanted, released):
            self._job.accounts.done(name)  # this version stays without metrics
        self._unevaluated = [person for person in self._unevaluated if person.id not in released]
        self._job.arrivals.finish_wave(released.values())
        self._job.arrivals.refresh()  # a `retrain` command may have waited for this

    def _start_or_pause_evaluation(self, gpus: float) -> None:
        if not (self._evaluation or self._unevaluated):
            return
        job = self._job
        limit = waves.evaluation_limit(gpus, self._in_training()) if measuring.is_enabled(job) else None
        if running := self._evaluation:
            holds_gpus = running.limit is None and limit is not None
            if holds_gpus or not all(map(self._needs_evaluation, running.people)):
                self._pause.request()
        elif limit != 0:
            self._pause.withdraw()
            size = waves.wave_size(job.recipe, gpus)
            people = self._unevaluated[:size]
            del self._unevaluated[:size]
            self._evaluation = _Evaluation(_in_thread(method.evaluate, job, people, limit), people, limit)

    def _collect_evaluation(self) -> None:
        if not ((evaluation := self._evaluation) and evaluation.future.done()):
            return
        self._evaluation = None
        if isinstance(evaluation.future.exception(), PausedError):
            self._unevaluated[:0] = evaluation.people
            return
        self._job.arrivals.finish_wave([person.row for person in evaluation.people])
        evaluation.future.result()


def _in_thread(function: Callable[..., None], *arguments: Any) -> Future[None]:
    """Call the function in a new thread. A shared pool would limit the number of waves to its size."""
    return ThreadPoolExecutor(1).submit(function, *arguments)
