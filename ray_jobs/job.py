"""Runs the stages of the MagicID method on the connected Ray cluster, for one group of people (a wave) at a time.

`method.py` decides the order of the stages. `check_photos` and `generate_and_score` use Ray Data, `train` uses Ray
Train, and `for_each_person` uses the driver's threads, which pass their computations to `run_task`. Each stage skips
stored results, and returns only the people who have not failed, been cancelled or withdrawn their consent.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from queue import SimpleQueue
from threading import Lock
from typing import Any, Concatenate

import ray

from magicid.adapters import WEIGHTS_NAME
from magicid.clips.wanted import AdapterFile
from magicid.errors import LeaseError, MagicIDError, TrainingError, cause
from magicid.models.out_of_memory import training_stage
from magicid.operations import _lost_versions, _training_files
from magicid.operations._node_check import NodeError
from magicid.operations.planning import _pools
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.runs import _adapter_files, ledger
from magicid.runs.directory import Run, training_uri
from magicid.runs.lease import Lease
from magicid.schema import Clip, Prompt
from magicid.utils._threads import ThreadPool
from ray_jobs.clips import passes
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.runtime import capacity
from ray_jobs.runtime.gpu_shares import GpuLimit, GpuShares, no_limit
from ray_jobs.runtime.memory_fallback import MemoryFallback
from ray_jobs.runtime.node_check import check_for
from ray_jobs.runtime.ray_data import retry_until_done
from ray_jobs.runtime.tasks import run_task
from ray_jobs.scheduling import spreading
from ray_jobs.scheduling.arrivals import Arrivals
from ray_jobs.scheduling.backlog import Backlog
from ray_jobs.scheduling.idle_gpus import IdleGpus
from ray_jobs.scheduling.wave_check import PhotoCheck
from ray_jobs.scheduling.wave_member import WaveMember
from ray_jobs.scheduling.wave_progress import ClipProgress, TrainingProgress
from ray_jobs.steps import short_tasks
from ray_jobs.training.trainers import JobTrainers
from ray_jobs.training.turns import Training, TrainingOutcome


class Job:
    """Holds the state that a run's concurrent groups of people (waves) share, and runs each stage for such a group.

    Args:
        base_sha256: the hash of the base video model.
        prompts: all prompts. They are split into the attributes `prompts` (training) and `heldout` (evaluation).
        lease: the driver's exclusive lease on the run, which is checked before every stage.
        accounts: records progress, failures and device time in the run's ledger, and shows them in the terminal.
        arrivals: follows the manifest and the run, and so knows which people are still to be trained.
        name: the id of this driver process, under which attempts are counted.
        explicit: dotted recipe keys that the user set, which are not changed when a GPU runs out of memory.

    Attributes:
        fallback: enables further memory settings after a GPU has run out of memory.
        backlog: forms the waves, and limits the GPUs of large ones.
        idle_gpus: lends a wave the GPUs that no other work needs.
        dropped: receives the id of each person who drops out between two stages, when no worker has work for them.
        mode_comparison_lock: held by the wave that compares the base model's two modes. The others await its result.
    """

    def __init__(
        self,
        recipe: Recipe,
        run: Run,
        base_sha256: str,
        prompts: Sequence[Prompt],
        lease: Lease,
        accounts: Accounts,
        arrivals: Arrivals,
        name: str,
        explicit: Collection[str] = (),
    ) -> None:
        self.recipe = recipe
        self.run = run
        self.base_sha256 = base_sha256
        self.name = name
        self.prompts = [prompt for prompt in prompts if prompt.split == "training"]
        self.heldout = [prompt for prompt in prompts if prompt.split == "heldout"]
        self.lease = lease
        self.accounts = accounts
        self.arrivals = arrivals
        self.fallback = MemoryFallback(run, lambda line: accounts.display.say(line, "yellow"), explicit)
        self.trainers = JobTrainers(recipe, run, arrivals.is_wanted, self.fallback.apply)
        self.backlog = Backlog(recipe)
        self._shares = GpuShares(capacity.max_gpus() if recipe.resources.worker_gpus else 0)
        self.idle_gpus = IdleGpus(recipe, run, accounts, arrivals.is_wanted, self.fallback.apply)
        self.dropped: SimpleQueue[str] = SimpleQueue()
        self.mode_comparison_lock = Lock()
        self._shared_clips_locks = {stage: Lock() for stage in ledger.STAGES}

    def log(self, text: str, style: str = "") -> None:
        """Print a message above the progress bars, in a Rich style such as "yellow"."""
        self.accounts.display.say(text, style)

    def prompts_of(self, person: WaveMember) -> list[Prompt]:
        """Return a person's training prompts, which their overrides may reduce to the first of the run's."""
        return self.prompts[: person.recipe.prompts.training]

    def check_photos(self, rows: Sequence[ManifestRow]) -> list[WaveMember]:
        """Check the photos that have not been checked yet, and return the people whose photos are usable."""
        check = PhotoCheck(self.recipe, self.run, self.name, self.accounts, self.fallback, rows)
        rows = self._map_isolating_failures(self._drop_inactive(rows), check.prepare)
        check.check_missing(rows)
        people = self._map_isolating_failures(rows, check.admit)

        from_sft = [person for person in people if not (person.revision.continues or person.revision.published)]
        needing_sft = [person for person in from_sft if not self._has_sft(person)]
        self.trainers.prepare(len(needing_sft))
        return people

    def generate_and_score(
        self,
        stage: str,
        people: list[WaveMember],
        wanted: Callable[[Job, WaveMember], Sequence[Clip]],
        own_limit: GpuLimit = no_limit,
        *,
        prepare: Callable[[Job, WaveMember], None] | None = None,
        next_training: str = "",
    ) -> list[WaveMember]:
        """Generate and score the clips that `wanted` lists for each person, and add them to `person.clips_by_stage`.

        All people's clips go through one Ray Data pipeline, whose pools `own_limit` limits. Returns the people who
        continue to the next stage. The remaining clips of a person who is cancelled or deleted meanwhile are skipped.

        Args:
            prepare: updates each person before their clips are listed.
            next_training: the training stage that follows. If enough GPUs are idle, it loads its model meanwhile.
        """

        def prepare_and_list(person: WaveMember) -> tuple[str, Sequence[Clip]]:
            if prepare:
                prepare(self, person)
            return person.id, wanted(self, person)

        # List everyone's clips, and look up those that are already stored.
        clips_by_person = dict(self._map_isolating_failures(self._drop_inactive(people), prepare_and_list))
        people = [person for person in people if person.id in clips_by_person]
        all_clips = {passes.result_key(clip): clip for clips in clips_by_person.values() for clip in clips}
        results = passes.read_stored_results(self.run, list(all_clips.values()))

        # Generate the others. Several waves may need the same clips of the base model, which only one should generate.
        shared = [clip for key, clip in all_clips.items() if clip.identity_id is None and key not in results]
        with self._shared_clips_locks[stage] if shared else nullcontext():
            results |= passes.read_stored_results(self.run, shared)  # Another wave may have just stored them.
            missing = [clip for key, clip in all_clips.items() if key not in results]
            progress = ClipProgress(self.accounts, stage, clips_by_person, wanted=all_clips, stored=results)
            progress.record_start()
            if next_training:
                self._preload_trainers(next_training, people, missing)
            with_clips = [person for person in people if clips_by_person[person.id]]
            showing_bar = progress.showing_bar(with_clips, self.recipe.resources.generator.gpus)
            with (
                self.idle_gpus.releasing_on_error(),
                showing_bar as bar,
                self._stage(clips_by_person, own_limit) as limit,
            ):
                delays_publication = stage != "evaluation"
                results |= passes.generate_and_score(
                    self.recipe,
                    self.run,
                    self.name,
                    missing,
                    partial(progress.on_stored, bar),
                    partial(progress.on_generated, bar),
                    limit=limit,
                    is_wanted=self.arrivals.is_wanted,
                    idle_gpus=self.idle_gpus.for_clips(len(people), len(missing)) if delays_publication else 0,
                    fallback=self.fallback,
                )

        # Report the clips that a resumed job must retry (`again` holds the reason), and give each person their clips.
        self.accounts.reject_clips(clip for clip in results.values() if clip.again is not None)

        def attach_clips(person: WaveMember) -> WaveMember:
            keys = map(passes.result_key, clips_by_person[person.id])
            own_results = {key: results[key] for key in keys if key in results}
            failed = [all_clips[key] for key, clip in own_results.items() if clip.error is not None]
            # If a damaged adapter is the cause, the person must not continue with the remaining clips.
            for uri, sha256 in {clip.adapter_uri: clip.adapter_sha256 for clip in failed if clip.adapter_uri}.items():
                self.run_task(short_tasks.adapter_file, uri, sha256)
            person.clips_by_stage[stage] = [clip for clip in own_results.values() if clip.error is None]
            return person

        return self._map_isolating_failures(people, attach_clips)

    def planned_gpus(self) -> float:
        """Return the GPUs for which waves and limits are sized, which include those that an autoscaler can add."""
        return self._shares.planned_gpus(ray.cluster_resources().get("GPU", 0.0), time.monotonic())

    def _stage(self, identity_ids: Collection[str], own_limit: GpuLimit = no_limit) -> AbstractContextManager[GpuLimit]:
        """Return the context of a running stage of these people, which yields its limit of GPUs."""

        def shared_gpus() -> int | None:
            if not any(name in self.backlog for name in identity_ids):
                return None
            records = list(self.accounts.ledger.records.values())
            return self.backlog.gpu_limit(identity_ids, self.planned_gpus(), records)

        return self._shares.stage(shared_gpus, own_limit)

    def _preload_trainers(self, stage: str, people: list[WaveMember], missing_clips: list[Clip]) -> None:
        """Let a training stage load its model on the idle GPUs that the missing clips leave free."""
        trainings = [_describe_training(person, stage) for person in people if self._needs_adapter(person, stage)]
        unfinished = sum(not training.is_stored(self.run) for training in trainings)
        self.idle_gpus.prepare(stage, unfinished, missing_clips)

    def train(
        self,
        stage: str,
        people: list[WaveMember],
        examples: Callable[[WaveMember], Sequence[dict[str, Any]]] = lambda _: (),
        *,
        clips_ahead: Callable[[Job, WaveMember], Sequence[Clip]] | None = None,
    ) -> list[WaveMember]:
        """Run the training stage "sft" or "hpo" for these people, and return those who continue to the next stage.

        Training is skipped for a person whose adapter for this stage already exists, or who does not need it. A
        revision that has published its version is never trained again.

        Training stops after the current step if the person is cancelled or deleted, and the time until then is charged.
        After running out of GPU memory, it resumes from its checkpoint with the next lossless setting, if there is one.

        Args:
            examples: returns a person's SFT examples. HPO reads its pairs from the run directory instead.
            clips_ahead: lists shared clips of the stage "trained clips", which spare GPUs may generate meanwhile.
        """
        people = self._drop_inactive(people)
        trainings = {
            person.id: _describe_training(person, stage, examples)
            for person in people
            if self._needs_adapter(person, stage)
        }
        unpublished = {person.id for person in people if not person.revision.published}
        missing = [each for name, each in trainings.items() if name in unpublished and not each.is_stored(self.run)]
        use_spare_gpus = partial(self._generate_ahead, people, clips_ahead) if clips_ahead else None
        collected: dict[str, Future[AdapterFile]] = {}
        threads = _threads_for_people()

        def collect(identity_id: str) -> None:
            collected[identity_id] = threads.submit(self._collect_adapter, trainings[identity_id])

        def attach_adapter(person: WaveMember) -> WaveMember:
            if person.id in collected:
                person.trained[stage] = collected[person.id].result()
            elif training := trainings.get(person.id):
                if not training.is_stored(self.run):
                    if person.id not in unpublished:
                        raise _lost_versions.missing_version(person.id, person.revision.published)
                    problem = f"{stage} failed: {outcomes[person.id].error}"
                    raise TrainingError(problem, "its last good checkpoint is kept; run again")
                person.trained[stage] = self._collect_adapter(training)
            return person

        try:
            # Each adapter is collected as soon as it exists, so that a large wave's checkpoints do not pile up.
            outcomes = self._run_trainings(stage, missing, use_spare_gpus, on_success=collect)
            return self._map_isolating_failures(people, attach_adapter)
        finally:
            threads.shutdown(cancel_futures=True)

    def _collect_adapter(self, training: Training) -> AdapterFile:
        """Return the verified adapter of a finished training, and remove the checkpoints that it replaces."""
        adapter = self.run_task(short_tasks.adapter_file, training.uri())
        remove = partial(_training_files.remove_checkpoints, self.run, adapter.uri, adapter.sha256)
        self.clean_up(training.identity_id, remove)
        return adapter

    def clean_up(self, identity_id: str, remove: Callable[[], None]) -> None:
        """Call `remove`, unless the recipe keeps all training files. A failure only leaves the files in place."""
        if self.recipe.trainer.keep_files:
            return
        try:
            remove()
        except LeaseError:
            raise
        except Exception as error:
            problem = error if isinstance(error, MagicIDError) else cause(error)
            self.log(f"some training files of {identity_id} stay until `magicid prune`: {problem}", "yellow")

    def _run_trainings(
        self,
        stage: str,
        trainings: Sequence[Training],
        use_spare_gpus: Callable[[int], None] | None,
        on_success: Callable[[str], None],
    ) -> dict[str, TrainingOutcome]:
        """Run the trainings until each has succeeded or failed, and return their outcomes by identity id."""
        for training in trainings:
            self.accounts.progress(training.identity_id, stage, 0, training.steps)
        slot_gpus = self.recipe.resources.worker_gpus * self.recipe.resources.workers_per_slot
        totals = [(training.identity_id, training.hpo_round, training.steps) for training in trainings]
        with self.accounts.rows.trainings(stage, totals, slot_gpus) as bars:
            progress = TrainingProgress(self.accounts, stage, trainings, bars, on_success)
            # If enough GPUs are idle, each training is first split across several of them.
            self.idle_gpus.train(stage, trainings, progress.on_progress, progress.on_end, use_spare_gpus)
            # Ordinary trainers run the rest, while the GPUs that they leave idle go to `use_spare_gpus`.
            with self.idle_gpus.beside(stage, len(progress.unfinished()), slot_gpus, use_spare_gpus, are_placed=False):
                attempt = partial(self._attempt_trainings, stage, progress)
                retry_until_done(progress.unfinished, attempt, "training cannot continue")
        return progress.outcomes

    def _attempt_trainings(self, stage: str, progress: TrainingProgress, trainings: Sequence[Training]) -> None:
        """Run the trainings. One that runs out of GPU memory stays unfinished if a further setting saves memory."""
        attempted = self.fallback.apply(self.recipe)

        def end_or_retry(identity_id: str, outcome: TrainingOutcome) -> None:
            if outcome.out_of_memory and not outcome.tries:
                return  # Another training ran out of memory before this one started, so this one stays unfinished.
            if outcome.out_of_memory and self.fallback.recover(attempted, training_stage(stage, attempted)):
                self.accounts.add_training(identity_id, stage, outcome.tries, outcome.seconds)
            else:
                progress.on_end(identity_id, outcome)

        for training in trainings:
            progress.bars.requeue(training.identity_id)
        with self._stage([training.identity_id for training in trainings]) as limit:
            self.trainers.train(trainings, progress.on_progress, end_or_retry, limit)

    def _generate_ahead(
        self, people: list[WaveMember], wanted: Callable[[Job, WaveMember], Sequence[Clip]], spare_gpus: int
    ) -> None:
        """Generate the missing shared clips, unless the spare GPUs are too few or another wave is generating some."""
        lock = self._shared_clips_locks["trained clips"]
        if not lock.acquire(blocking=False):
            return
        try:
            missing = self._not_stored(clip for person in people for clip in wanted(self, person))
            gpus = spreading.generators_ahead(self.recipe, len(missing), spare_gpus)
            if gpus:
                passes.generate_and_score(
                    self.recipe,
                    self.run,
                    self.name,
                    missing,
                    self.accounts.add_clips,
                    limit=lambda _: gpus,
                    idle_gpus=gpus,
                    fallback=self.fallback,
                )
        finally:
            lock.release()

    def generate_base_clips(self, clips: Sequence[Clip], max_processes: int = 1) -> None:
        """Generate and score the missing ones of these shared clips, on at most `max_processes` GPUs.

        It takes turns with the stage "trained clips", which may need the same clips.
        """
        with self._shared_clips_locks["trained clips"]:
            results = passes.generate_and_score(
                self.recipe,
                self.run,
                self.name,
                self._not_stored(clips),
                self.accounts.add_clips,
                limit=lambda _: max_processes,
                fallback=self.fallback,
            )
        self.accounts.reject_clips(clip for clip in results.values() if clip.again is not None)

    def _not_stored(self, clips: Iterable[Clip]) -> list[Clip]:
        """List each of the clips that has no stored result, once."""
        by_key = {passes.result_key(clip): clip for clip in clips}
        stored = passes.read_stored_results(self.run, list(by_key.values()))
        return [clip for key, clip in by_key.items() if key not in stored]

    def _needs_adapter(self, person: WaveMember, stage: str) -> bool:
        if stage != "sft":
            return not person.skips_hpo
        # A restored run has no SFT adapters, and a training that continues a published version does not need one.
        return not person.revision.continues or self._has_sft(person)

    def _has_sft(self, person: WaveMember) -> bool:
        return _adapter_files.has_current(self.run, training_uri(person.id, "sft", WEIGHTS_NAME))

    def for_each_person(
        self, stage: str, people: list[WaveMember], work: Callable[[Job, WaveMember], None]
    ) -> list[WaveMember]:
        """Run `work` for all people concurrently, and return those for whom it succeeded."""
        return [person for person, _ in self.map_people(stage, people, work)]

    def map_people[T](
        self, stage: str, people: list[WaveMember], work: Callable[[Job, WaveMember], T]
    ) -> list[tuple[WaveMember, T]]:
        """Run `work` for all people concurrently, and return each person for whom it succeeded with its result."""

        def run_for(person: WaveMember) -> tuple[WaveMember, T]:
            self.accounts.progress(person.id, stage, 0, 1)
            return person, work(self, person)

        return self._map_isolating_failures(self._drop_inactive(people), run_for)

    def run_task[**P, T](
        self, function: Callable[Concatenate[Run, P], T], *arguments: P.args, **keywords: P.kwargs
    ) -> T:
        """Run a function of `steps/short_tasks.py` as a Ray task, with the run as its first argument.

        Returns the function's result, or raises its original exception.
        """
        options = {"num_cpus": short_tasks.CPUS}
        return run_task(options, check_for(self.run), function, self.run, *arguments, **keywords)

    def _drop_inactive[MemberOrRow: (WaveMember, ManifestRow)](
        self, people: Sequence[MemberOrRow]
    ) -> list[MemberOrRow]:
        """Return the people who may start the next stage, and add the others to `dropped`.

        Raises:
            LeaseError: this driver no longer owns the run.
        """
        self.lease.check()
        if not people:
            return []
        active_ids = self.arrivals.still_wanted([person.id for person in people])
        for person in people:
            if person.id not in active_ids:
                self.dropped.put(person.id)
        return [person for person in people if person.id in active_ids]

    def _map_isolating_failures[MemberOrRow: (WaveMember, ManifestRow), T](
        self, people: Sequence[MemberOrRow], work: Callable[[MemberOrRow], T]
    ) -> list[T]:
        """Call `work` for each person concurrently, and return the results of the calls that succeed.

        If a call raises an error, that person is marked as failed and the others continue.
        """

        def attempt(person: MemberOrRow) -> T | None:
            try:
                return work(person)
            except LeaseError, NodeError:  # The person is not at fault.
                raise
            except Exception as error:
                self.arrivals.poll()  # A deletion may be the cause, and is no failure.
                record = self.accounts.ledger.records.get(person.id)
                if record and record.state == ledger.RUNNING:  # otherwise cancelled or already reset
                    wrapped = MagicIDError(cause(error), "submit the run again to retry")
                    self.accounts.failed(person.id, error if isinstance(error, MagicIDError) else wrapped)
            self.dropped.put(person.id)
            return None

        with _threads_for_people() as threads:
            return [result for result in threads.map(attempt, people) if result is not None]


def _threads_for_people() -> ThreadPool:
    """Return the threads in which the driver does a step for several people at once."""
    gpus = ray.cluster_resources().get("GPU", 0.0) if ray.is_initialized() else 0.0
    return ThreadPool(_pools.short_tasks(gpus))


def _describe_training(
    person: WaveMember, stage: str, examples: Callable[[WaveMember], Sequence[dict[str, Any]]] = lambda _: ()
) -> Training:
    """Return the task that trains a person's SFT adapter or their current HPO round."""
    overrides = person.identity.overrides
    hpo = person.recipe.hpo
    if stage == "sft":
        return Training(person.id, stage, person.recipe.sft.steps, overrides, examples(person))
    if person.revision.continues:  # with the same seed, continuing a version twice would repeat the same result
        overrides = {**overrides, "hpo.seed": str(hpo.seed + person.hpo_round)}
    return Training(
        person.id, stage, hpo.steps, overrides, hpo_round=person.hpo_round, reference_uri=person.adapter.uri
    )
