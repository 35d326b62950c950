"""Runs the stages of the MagicID method on the connected Ray cluster, for one group of people (a wave) at a time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from queue import SimpleQueue
from threading import Lock
from typing import Any, Concatenate, ParamSpec, TypeVar

from magicid.adapters import WEIGHTS_NAME
from magicid.errors import LeaseError, MagicIDError, TrainingError, cause
from magicid.models.out_of_memory import training_stage
from magicid.operations._node_check import NodeError
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.runs import ledger
from magicid.runs.directory import Run, training_uri
from magicid.runs.lease import Lease
from magicid.schema import Clip, Identity, Made, Prompt
from ray_jobs.clips import passes
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.people import checks, starting
from ray_jobs.runtime.memory_fallback import MemoryFallback
from ray_jobs.runtime.node_check import check_for
from ray_jobs.runtime.ray_data import until_done
from ray_jobs.runtime.tasks import run_task
from ray_jobs.scheduling import spreading
from ray_jobs.scheduling.arrivals import Arrivals
from ray_jobs.scheduling.idle_gpus import IdleGpus
from ray_jobs.scheduling.wave_member import WaveMember
from ray_jobs.steps import short_tasks
from ray_jobs.training.trainers import JobTrainers
from ray_jobs.training.turns import STOPPED, Ended, Training, Turn
from ray_jobs.training.worker_loop import PROGRESS_INTERVAL_S

T = TypeVar("T")
P = ParamSpec("P")
MemberOrRow = TypeVar("MemberOrRow", WaveMember, ManifestRow)
MAX_SHORT_TASKS = 32  # threads that do per-person work at the same time
_ROUND_STAGES = ("trained clips", "validation clips")  # the clip stages that each HPO round repeats


class Job:
    """Holds the state that a run's concurrent groups of people (waves) share, and runs each stage for such a group.

    Args:
        base_sha256: the hash of the base video model.
        prompts: all prompts. They are split into the attributes `prompts` (training) and `heldout` (evaluation).
        lease: the driver's exclusive lease on the run, which is checked before every stage.
        name: the id of this driver process, under which attempts are counted.
        explicit: dotted recipe keys that the user set, which are not changed when a GPU runs out of memory.

    Attributes:
        dropped: receives the id of each person who drops out between two stages, when no worker has work for them.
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
        self.idle_gpus = IdleGpus(recipe, run, accounts, arrivals.is_wanted, self.fallback.apply)
        self.dropped: SimpleQueue[str] = SimpleQueue()
        self._shared_clips_locks = {stage: Lock() for stage in ledger.STAGES}

    def check(self, rows: Sequence[ManifestRow]) -> list[WaveMember]:
        """Check the photos that have not been checked yet, and return the people whose photos are usable."""
        starts: dict[str, starting.Start] = {}
        problems: dict[str, MagicIDError | None] = {}

        def prepare(row: ManifestRow) -> ManifestRow:
            self.accounts.progress(row.id, "check", 0, 1)
            starts[row.id] = starting.before_check(self.recipe, self.run, self.accounts.ledger, row)
            return row

        attempted = self.recipe
        rows_by_id = {row.id: row for row in rows}
        reported: dict[str, list[str]] = {}

        def report_warnings(person: Identity) -> None:
            self.accounts.photos(rows_by_id[person.identity_id], person, reported.get(person.identity_id, ()))
            reported[person.identity_id] = person.warnings

        def check_photos(missing: Sequence[ManifestRow]) -> None:
            nonlocal attempted
            attempted = self.fallback.apply(self.recipe)
            for name, error in checks.check(attempted, self.run, self.name, missing, report_warnings):
                problems[name] = error
                shown.count({name: error.problem if error else ""})

        rows = self._map_isolating_failures(self._still_active(rows), prepare)
        unchecked = [row.id for row in rows if starts[row.id].stamp_to_check]
        with self.accounts.rows.pool("check", unchecked, len(unchecked)) as shown:
            until_done(
                lambda: [rows_by_id[name] for name in unchecked if name not in problems],
                check_photos,
                "photos cannot be checked",
                lambda stage: self.fallback.recover(attempted, stage),  # captioning uses a GPU
            )

        def to_member(row: ManifestRow) -> WaveMember:
            revision = starting.after_check(self.run, self.accounts.ledger, row, starts[row.id], problems.get(row.id))
            identity = self.run.identity(row.id)
            report_warnings(identity)
            recipe = self.recipe.for_identity(identity.overrides)
            if recipe.sft.tokens:
                raise TrainingError(
                    f"sft.tokens = {recipe.sft.tokens} trains no adapter", "set it to 0; the laboratory measures them"
                )
            return WaveMember(row, identity, recipe, revision)

        people = self._map_isolating_failures(rows, to_member)
        self.trainers.prepare(sum(not (person.revision.continues or self._has_sft(person)) for person in people))
        return people

    def generate_and_score(
        self,
        stage: str,
        people: list[WaveMember],
        wanted: Callable[[Job, WaveMember], Sequence[Clip]],
        max_processes: int | None = None,
        *,
        next_training: str = "",
    ) -> list[WaveMember]:
        """Generate and score the clips that `wanted` lists for each person, and store them in `person.made[stage]`.

        All people's clips go through one Ray Data pipeline, whose pools `max_processes` limits. Returns the people who
        continue to the next stage. The remaining clips of a person who is cancelled or deleted meanwhile are skipped.

        Args:
            next_training: the training stage that follows. If enough GPUs are idle, it loads its model meanwhile.
        """
        needed = dict(
            self._map_isolating_failures(self._still_active(people), lambda person: (person.id, wanted(self, person)))
        )
        people = [person for person in people if person.id in needed]
        all_clips = {passes.key(clip): clip for clips in needed.values() for clip in clips}
        made = passes.made_earlier(self.run, list(all_clips.values()))
        # Several waves may need the same clips of the base model, which only one of them should generate.
        shared = [clip for key, clip in all_clips.items() if clip.identity_id is None and key not in made]
        with self._shared_clips_locks[stage] if shared else nullcontext():
            made |= passes.made_earlier(self.run, shared)
            # shared clips count under None
            done, total = (Counter(name for name, _ in keys) for keys in (made, all_clips))
            for name in needed:
                self.accounts.progress(name, stage, done[name], total[name])

            def generated(block: Sequence[Clip | Made]) -> None:
                shown.count({passes.key(clip): _problem(clip) for clip in block})
                if (name := str(block[0].identity_id)) in needed:
                    done[name] += len(block)
                    self.accounts.progress(name, stage, done[name], total[name])

            def finished(block: list[Made]) -> None:
                shown.count({passes.key(clip): _problem(clip) for clip in block})  # Scoring may have failed since.
                self.accounts.add_clips(block)

            missing = [clip for key, clip in all_clips.items() if key not in made]
            if next_training:
                tasks = [
                    _training(person, next_training) for person in people if self._takes_part(person, next_training)
                ]
                self.idle_gpus.prepare(next_training, sum(not self.run.has(task.uri()) for task in tasks), missing)
            is_awaited = stage != "evaluation"
            involved = [person for person in people if needed[person.id]]
            row = self.accounts.rows.pool(
                stage,
                [person.id for person in involved],
                len(all_clips),
                gpus=self.recipe.resources.generator.gpus,
                done=len(made),
                hpo_round=min((person.hpo_round for person in involved), default=1) if stage in _ROUND_STAGES else 1,
            )
            with self.idle_gpus.releasing_on_error(), row as shown:
                made |= passes.make(
                    self.recipe,
                    self.run,
                    self.name,
                    missing,
                    finished,
                    generated,
                    max_processes=max_processes,
                    is_wanted=self.arrivals.is_wanted,
                    idle_gpus=self.idle_gpus.for_clips(len(people), len(missing)) if is_awaited else 0,
                    fallback=self.fallback,
                )
        self.accounts.reject_clips(clip for clip in made.values() if clip.again is not None)
        for person in people:
            results = [made[passes.key(clip)] for clip in needed[person.id] if passes.key(clip) in made]
            person.made[stage] = [clip for clip in results if clip.error is None]
        return people

    def train(
        self,
        stage: str,
        people: list[WaveMember],
        examples: Callable[[WaveMember], Sequence[dict[str, Any]]] = lambda _: (),
        *,
        clips_ahead: Callable[[Job, WaveMember], Sequence[Clip]] | None = None,
    ) -> list[WaveMember]:
        """Run the training stage "sft" or "hpo" for these people, and return those who continue to the next stage.

        Training is skipped for a person whose adapter for this stage already exists, or who does not need it.
        It stops after the current step if the person is cancelled or deleted, and the time until then is charged.
        After running out of GPU memory, it resumes from its checkpoint with the next lossless setting, if there is one.

        Args:
            examples: returns a person's SFT examples. HPO reads its pairs from the run directory instead.
            clips_ahead: lists shared clips of the stage "trained clips", which spare GPUs may generate meanwhile.
        """
        people = self._still_active(people)
        tasks = {person.id: _training(person, stage, examples) for person in people if self._takes_part(person, stage)}
        trainings = [task for task in tasks.values() if not self.run.has(task.uri())]
        reported_steps: dict[str, int] = {}

        def on_progress(turn: Turn) -> None:
            name = turn.training.identity_id
            if reported_steps.get(name) != turn.step:  # this is called every second, and a step may take minutes
                reported_steps[name] = turn.step
                self.accounts.progress(name, stage, turn.step, turn.training.steps)
            shown.advance(name, turn.step, turn.metrics)
            self.accounts.add_training_time(name, stage, turn.slots * PROGRESS_INTERVAL_S)

        ended: dict[str, Ended] = {}

        def on_end(name: str, outcome: Ended) -> None:
            ended[name] = outcome
            shown.end(name, outcome.error, was_cancelled=outcome.error == STOPPED)
            self.accounts.add_training(name, stage, outcome.tries, outcome.seconds)
            if not outcome.error:  # show completion now, because the rest of the wave may take long
                self.accounts.progress(name, stage, tasks[name].steps, tasks[name].steps)

        def train_missing(missing: Sequence[Training]) -> None:
            attempted = self.fallback.apply(self.recipe)

            def end_or_retry(name: str, outcome: Ended) -> None:
                if outcome.out_of_memory and not outcome.tries:
                    return  # It was handed back before it started.
                if outcome.out_of_memory and self.fallback.recover(attempted, training_stage(stage, attempted)):
                    self.accounts.add_training(name, stage, outcome.tries, outcome.seconds)
                else:
                    on_end(name, outcome)

            for training in missing:
                shown.requeue(training.identity_id)
            self.trainers.train(missing, on_progress, end_or_retry)

        for training in trainings:
            self.accounts.progress(training.identity_id, stage, 0, training.steps)
        use_spare_gpus = partial(self._make_ahead, people, clips_ahead) if clips_ahead else None
        slot_gpus = self.recipe.resources.worker_gpus * self.recipe.resources.workers_per_slot
        counts = [(training.identity_id, training.hpo_round, training.steps) for training in trainings]
        with self.accounts.rows.trainings(stage, counts, slot_gpus) as shown:
            self.idle_gpus.train(stage, trainings, on_progress, on_end, use_spare_gpus)
            with self.idle_gpus.beside(stage, len(trainings) - len(ended), slot_gpus, use_spare_gpus, are_placed=False):
                until_done(
                    lambda: [training for training in trainings if training.identity_id not in ended],
                    train_missing,
                    "training cannot continue",
                )

        def attach_adapter(person: WaveMember) -> WaveMember:
            if task := tasks.get(person.id):
                if not self.run.has(task.uri()):
                    raise TrainingError(
                        f"{stage} failed: {ended[person.id].error}", "its last good checkpoint is kept; run again"
                    )
                person.trained[stage] = self.call(short_tasks.adapter_file, task.uri())
            return person

        return self._map_isolating_failures(people, attach_adapter)

    def _make_ahead(
        self, people: list[WaveMember], wanted: Callable[[Job, WaveMember], Sequence[Clip]], spare_gpus: int
    ) -> None:
        """Generate the missing shared clips, unless the spare GPUs are too few or another wave is generating some."""
        lock = self._shared_clips_locks["trained clips"]
        if not lock.acquire(blocking=False):
            return
        try:
            clips = {passes.key(clip): clip for person in people for clip in wanted(self, person)}
            made = passes.made_earlier(self.run, list(clips.values()))
            missing = [clip for key, clip in clips.items() if key not in made]
            if gpus := spreading.generators_ahead(self.recipe, len(missing), spare_gpus):
                finished = self.accounts.add_clips
                passes.make(
                    self.recipe,
                    self.run,
                    self.name,
                    missing,
                    finished,
                    max_processes=gpus,
                    idle_gpus=gpus,
                    fallback=self.fallback,
                )
        finally:
            lock.release()

    def _takes_part(self, person: WaveMember, stage: str) -> bool:
        if stage != "sft":
            return person.in_hpo
        # A restored run has no SFT adapters, and a training that continues a published version does not need one.
        return not person.revision.continues or self._has_sft(person)

    def _has_sft(self, person: WaveMember) -> bool:
        return self.run.has(training_uri(person.id, "sft", WEIGHTS_NAME))

    def for_each_person(
        self, stage: str, people: list[WaveMember], work: Callable[[Job, WaveMember], None]
    ) -> list[WaveMember]:
        """Run `work` for all people concurrently, and return those for whom it succeeded."""

        def run_for(person: WaveMember) -> WaveMember:
            self.accounts.progress(person.id, stage, 0, 1)
            work(self, person)
            return person

        return self._map_isolating_failures(self._still_active(people), run_for)

    def call(self, function: Callable[Concatenate[Run, P], T], *arguments: P.args, **keywords: P.kwargs) -> T:
        """Run a function of `steps/short_tasks.py` as a Ray task, with the run as its first argument.

        Returns the function's result, or raises its original exception.
        """
        options = {"num_cpus": short_tasks.CPUS}
        return run_task(options, check_for(self.run), function, self.run, *arguments, **keywords)

    def _still_active(self, people: Sequence[MemberOrRow]) -> list[MemberOrRow]:
        """Return the people who may start the next stage. Raises LeaseError if this driver no longer owns the run."""
        self.lease.check()
        if not people:
            return []
        active_ids = self.arrivals.still_wanted([person.id for person in people])
        for person in people:
            if person.id not in active_ids:
                self.dropped.put(person.id)
        return [person for person in people if person.id in active_ids]

    def _map_isolating_failures(self, people: Sequence[MemberOrRow], work: Callable[[MemberOrRow], T]) -> list[T]:
        """Call `work` for each person concurrently, and return the results of the calls that succeed.

        If a call raises an error, that person is marked as failed and the others continue.
        """

        def attempt(person: MemberOrRow) -> T | None:
            try:
                return work(person)
            except (LeaseError, NodeError):  # The person is not at fault.
                raise
            except Exception as error:
                record = self.accounts.ledger.records.get(person.id)
                if record and record.state == ledger.RUNNING:  # otherwise cancelled or already reset
                    wrapped = MagicIDError(cause(error), "submit the run again to retry")
                    self.accounts.failed(person.id, error if isinstance(error, MagicIDError) else wrapped)
            self.dropped.put(person.id)
            return None

        with ThreadPoolExecutor(MAX_SHORT_TASKS) as threads:
            return [result for result in threads.map(attempt, people) if result is not None]


def _problem(clip: Clip | Made) -> str:
    """Return why a clip could not be generated or scored, or "" if it has not failed."""
    return (clip.again if isinstance(clip, Made) else clip.error) or ""


def _training(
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
