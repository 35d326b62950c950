"""The driver's main loop, which starts a wave whenever `waves.py` finds room, and evaluates the published people.

A wave is a group of people who are trained together. A person is *published* once their finished LoRA adapter is stored
in the run. The evaluation then measures that adapter on prompts that training did not use.

    waiting ─▶ a wave, in its own thread ─▶ published ─▶ the evaluation, in its own thread ─▶ done

A wave ends with its publications, so no new arrival waits for an evaluation. One evaluation runs at a time, for the
people of any waves. It is paused when it must give up GPUs or one of its people, and later resumes with the missing
clips. A person who is cancelled, fails or is deleted leaves their wave when its current stage ends.
"""

from __future__ import annotations

import math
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
from magicid.runs import handover, ledger
from magicid.utils import ids
from ray_jobs import method
from ray_jobs.clips.pause import Pause, PausedError, StoppedPeople
from ray_jobs.job import Job
from ray_jobs.runtime.cluster import runs_ray_serve
from ray_jobs.scheduling import waves
from ray_jobs.scheduling.wave_member import WaveMember
from ray_jobs.steps import measuring

POLL_S = 5.0  # how often the driver checks its waves, and looks for cancellations and deletions


@dataclass
class _Evaluation:
    """A running evaluation. `limit` is the most processes that it may use in a pool; None means no limit."""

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
        self._stopped = StoppedPeople(job.run, job.name)
        self._batch = {name for name in job.arrivals.rows if not ids.is_enrolled(name)}  # the manifest at the start
        self._waves: dict[Future[None], list[ManifestRow]] = {}  # each with the people who are still in it
        self._published: SimpleQueue[WaveMember] = SimpleQueue()  # filled by the waves' threads
        self._unevaluated: list[WaveMember] = []
        self._evaluation: _Evaluation | None = None

    def run(self) -> None:
        """Return when no work is left. An error of a wave or of an evaluation is raised."""
        try:
            self._loop()
        except BaseException:  # also Ctrl-C and SIGTERM, which stop neither the other threads nor the workers at once
            self._job.lease.note_interruption()
            raise

    def _loop(self) -> None:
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
            with suppress(StorageError):  # the next round tries again
                self._stop_unwanted_clips()  # first, so that a person who starts again is no longer stopped
            self._start_waves(gpus)
            with suppress(StorageError):
                self._start_or_pause_evaluation(gpus)
            running = [*self._waves, self._evaluation.future] if self._evaluation else [*self._waves]
            if running:
                wait(running, min(POLL_S, manifest_s), FIRST_COMPLETED)
            elif self._unevaluated:
                time.sleep(POLL_S)
            else:
                return
            self._collect()
            if not (self._waves or self._evaluation):  # the job may end now, and commands may have waited for this
                job.arrivals.refresh()
            job.accounts.report()

    def _in_training(self) -> list[int]:
        """Return how many people each running wave is still training."""
        return [sum(self._job.arrivals.is_wanted(row.id) for row in rows) for rows in self._waves.values()]

    def _stop_unwanted_clips(self) -> None:
        is_wanted = self._job.arrivals.is_wanted
        self._stopped.replace(row.id for rows in self._waves.values() for row in rows if not is_wanted(row.id))

    def _is_evaluations_turn(self, gpus: float) -> bool:
        """Return whether the next wave must wait, so that a small cluster evaluates the manifest wave by wave.

        It never waits if it would hold up an enrolled person, a row that was added later or a further version.
        """
        job = self._job
        if not (self._batch and (self._evaluation or self._unevaluated) and waves.take_turns(job.recipe, gpus)):
            return False
        records = filter(None, map(job.accounts.ledger.records.get, list(job.arrivals.rows)))
        waiting = [record for record in records if record.state == ledger.WAITING]
        is_only_batch = all(record.identity_id in self._batch and record.revision == 1 for record in waiting)
        return is_only_batch and measuring.is_enabled(job)

    def _start_waves(self, gpus: float) -> None:
        job = self._job
        if not job.arrivals.people and handover.is_requested(job.run):
            return
        if self._is_evaluations_turn(gpus):
            return
        while size := waves.room(job.recipe, gpus, self._in_training()):
            if not (rows := job.arrivals.start_wave(size)):
                return
            self._waves[_in_thread(method.customize, job, rows, self._published.put)] = rows

    def _collect(self) -> None:
        """Take over the published people, and release those who dropped out or whose wave or evaluation has ended."""
        # These come first, so that everything that the ended threads have reported is in the queues below.
        ended = [wave for wave in self._waves if wave.done()]
        evaluation = self._evaluation if self._evaluation and self._evaluation.future.done() else None
        while not self._published.empty():
            self._unevaluated.append(person := self._published.get())
            self._take_out(person.id)
        dropped = []
        while not self._job.dropped.empty():
            dropped += self._take_out(self._job.dropped.get())
        if dropped:
            self._job.arrivals.finish_wave(dropped)
        for wave in ended:
            self._job.arrivals.finish_wave(self._waves.pop(wave))
            wave.result()
        if evaluation:
            self._end_evaluation(evaluation)

    def _take_out(self, identity_id: str) -> list[ManifestRow]:
        """Remove a person from their wave or evaluation, and return their row. The threads keep their own lists."""
        rows = [row for rows in self._waves.values() for row in rows]
        self._waves = {wave: [row for row in rows if row.id != identity_id] for wave, rows in self._waves.items()}
        if evaluation := self._evaluation:
            rows += [person.row for person in evaluation.people]
            evaluation.people = [person for person in evaluation.people if person.id != identity_id]
        return [row for row in rows if row.id == identity_id]

    def _needs_evaluation(self, person: WaveMember) -> bool:
        arrivals = self._job.arrivals
        if not arrivals.is_wanted(person.id):
            return False
        return not arrivals.awaits_further_version(person.id) or measuring.is_awaited_by_reviewers(self._job)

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
        limit = waves.evaluation_limit(job.recipe, gpus, self._in_training()) if measuring.is_enabled(job) else None
        if running := self._evaluation:
            holds_gpus = limit is not None and limit < (running.limit or math.inf)
            if holds_gpus or not all(map(self._needs_evaluation, running.people)):
                self._pause.request()
            return
        if limit and runs_ray_serve():  # its replicas may never release their GPUs, so only the free ones count
            limit = waves.evaluation_limit(job.recipe, ray.available_resources().get("GPU", 0.0), self._in_training())
        if limit != 0:
            self._pause.withdraw()
            size = waves.wave_size(job.recipe, gpus)
            people = self._unevaluated[:size]
            del self._unevaluated[:size]
            self._evaluation = _Evaluation(_in_thread(method.evaluate, job, people, limit), people, limit)

    def _end_evaluation(self, evaluation: _Evaluation) -> None:
        self._evaluation = None
        if isinstance(evaluation.future.exception(), PausedError):
            self._unevaluated[:0] = evaluation.people
            return
        self._job.arrivals.finish_wave([person.row for person in evaluation.people])
        evaluation.future.result()


def _in_thread(function: Callable[..., None], *arguments: Any) -> Future[None]:
    """Call the function in a new thread. A shared pool would limit the number of waves to its size."""
    return ThreadPoolExecutor(1).submit(function, *arguments)
