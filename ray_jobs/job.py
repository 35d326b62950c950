"""How a stage of the method is done for a wave of people, on the Ray cluster that is connected."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, field
from threading import Lock
from typing import Any, TypeVar

import ray

from magicid import adapters
from magicid.clips.wanted import AdapterFile
from magicid.errors import LeaseError, MagicIDError, TrainingError, cause
from magicid.people import originals
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.runs import ledger
from magicid.runs.directory import Run, identity_uri, training_uri
from magicid.runs.lease import Lease
from magicid.schema import Clip, Identity, Made, Prompt
from ray_jobs import short_tasks
from ray_jobs.arrivals import Arrivals
from ray_jobs.clips import passes
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.people import checks
from ray_jobs.people.row_changes import another_row, content_sha256, is_as_begun
from ray_jobs.ray_data import until_done
from ray_jobs.training import trainers
from ray_jobs.training.turns import Ended, Training, Turn

T = TypeVar("T")
Anybody = TypeVar("Anybody", "Person", ManifestRow)
SHORT = 32  # short tasks at once


@dataclass
class Person:
    """Somebody of a wave, and what there is of them so far.

    Attributes:
        recipe: with the person's own settings.
        made: stage -> clips that went well.
        adapters: stage of training -> what it made.
        tried: step of HPO -> the adapter there, and the clips that it is judged by.
        step: steps of HPO behind the adapter that is published.
    """

    row: ManifestRow
    identity: Identity
    recipe: Recipe
    made: dict[str, list[Made]] = field(default_factory=dict)
    adapters: dict[str, AdapterFile] = field(default_factory=dict)
    tried: dict[int, tuple[AdapterFile, list[Clip]]] = field(default_factory=dict)
    step: int = 0

    @property
    def id(self) -> str:
        """The identity's id."""
        return self.row.id


class Job:
    """What all waves of a run share.

    Args:
        base_sha256: of the video model.
        prompts: of all clips. `prompts` are those for training, `heldout` the others.
        lease: of the run; without it nothing goes on.
        name: of this start of the job, under which tries are counted.
    """

    def __init__(
        self, recipe: Recipe, run: Run, base_sha256: str, prompts: Sequence[Prompt], lease: Lease,
        accounts: Accounts, arrivals: Arrivals, name: str,
    ) -> None:  # fmt: skip
        self.recipe, self.run, self.base_sha256, self.name = recipe, run, base_sha256, name
        self.prompts = [prompt for prompt in prompts if prompt.split == "training"]
        self.heldout = [prompt for prompt in prompts if prompt.split == "heldout"]
        self.lease, self.accounts, self.arrivals = lease, accounts, arrivals
        self._alone = Lock()

    def check(self, rows: Sequence[ManifestRow]) -> list[Person]:
        """Look at everybody's photos, once."""
        problems: dict[str, MagicIDError | None] = {}

        def begun(row: ManifestRow) -> ManifestRow:
            self.accounts.progress(row.id, "check", 0, 1)
            if self.run.has(identity_uri(row.id)):
                same = is_as_begun(row, self.run, self.accounts.ledger)
                problems[row.id] = None if same else another_row(row, "its photos were checked")
            else:
                photos = originals.stamp(row.photos)
                self.accounts.ledger.update(row.id, row_sha256=content_sha256(row), photos=photos)
            return row

        rows = self._do(self._wanted(rows), begun)
        until_done(
            lambda: [row for row in rows if row.id not in problems],
            lambda missing: problems.update(checks.check(self.recipe, self.run, self.name, missing)),
            "photos cannot be checked",
        )

        def person(row: ManifestRow) -> Person:
            if problem := problems[row.id]:
                raise problem
            identity = self.run.identity(row.id)
            self.accounts.photos(row, identity)
            recipe = self.recipe.for_identity(identity.overrides)
            if recipe.sft.tokens:
                raise TrainingError(
                    f"sft.tokens = {recipe.sft.tokens} trains no adapter", "set it to 0; the laboratory measures them"
                )
            return Person(row, identity, recipe)

        return self._do(rows, person)

    def make(self, stage: str, people: list[Person], wanted: Callable[[Job, Person], Sequence[Clip]]) -> list[Person]:
        """Generate the clips that these people need, with rewards or metrics, in one pass."""
        # Both waves need the same clips of the base model, which only one of them should generate.
        with self._alone if stage == "photo clips" else nullcontext():
            needs = dict(self._do(self._wanted(people), lambda person: (person.id, list(wanted(self, person)))))
            people = [person for person in people if person.id in needs]
            every = {passes.key(clip): clip for own in needs.values() for clip in own}
            made = passes.made_earlier(self.run, list(every.values()))
            done, total = (Counter(name for name, _ in keys) for keys in (made, every))  # some are everybody's
            for name, own in needs.items():
                self.arrivals.making[name] = [clip.clip_id for clip in own if clip.method != "base"]
                self.accounts.progress(name, stage, done[name], total[name])

            def generated(block: Sequence[Clip | Made]) -> None:
                if (name := str(block[0].identity_id)) in needs:
                    done[name] += len(block)
                    self.accounts.progress(name, stage, done[name], total[name])

            missing = [clip for key, clip in every.items() if key not in made]
            made |= passes.make(self.recipe, self.run, self.name, missing, self.accounts.add_clips, generated)
        self.accounts.set_aside_clips(clip for clip in made.values() if clip.again is not None)
        for person in people:
            found = [made[passes.key(clip)] for clip in needs[person.id]]
            person.made[stage] = [clip for clip in found if clip.error is None]
        return people

    def train(
        self, stage: str, people: list[Person], examples: Callable[[Person], Sequence[dict[str, Any]]] = lambda _: ()
    ) -> list[Person]:
        """Train everybody who has no adapter of this stage yet; a stage without steps is passed by.

        Args:
            examples: what SFT trains on; HPO reads its pairs from the run.
        """
        people = self._wanted(people)
        steps = {person.id: getattr(person.recipe, stage).steps for person in people}
        trainings = [
            Training(person.id, stage, steps[person.id], person.identity.overrides, examples(person))
            for person in people
            if steps[person.id] and not self.run.has(training_uri(person.id, stage, adapters.WEIGHTS_NAME))
        ]

        told: dict[str, int] = {}

        def show(turn: Turn) -> None:
            name = turn.training.identity_id
            if told.get(name) != turn.step:  # it is told every second, and a step may take minutes
                told[name] = turn.step
                self.accounts.progress(name, stage, turn.step, turn.training.steps, turn.metrics)
            self.accounts.trains(name, stage, trainers.TELL_S)

        ended: dict[str, Ended] = {}

        def over(name: str, how: Ended) -> None:
            ended[name] = how
            self.accounts.add_training(name, stage, how.tries, how.seconds)
            if not how.error:  # a person may wait long for the others
                self.accounts.progress(name, stage, steps[name], steps[name])

        for training in trainings:
            self.accounts.progress(training.identity_id, stage, 0, training.steps)
        until_done(
            lambda: [training for training in trainings if training.identity_id not in ended],
            lambda missing: trainers.train(self.recipe, self.run, missing, show, over),
            "nobody can be trained",
        )

        def trained(person: Person) -> Person:
            uri = training_uri(person.id, stage, adapters.WEIGHTS_NAME)
            if steps[person.id]:
                if not self.run.has(uri):
                    raise TrainingError(
                        f"{stage} failed: {ended[person.id].error}", "its last good checkpoint is kept; run again"
                    )
                person.adapters[stage] = self.call(short_tasks.adapter_file, self.run.location, uri)
            return person

        return self._do(people, trained)

    def each(self, stage: str, people: list[Person], work: Callable[[Job, Person], None]) -> list[Person]:
        """Something short for each of them, all at the same time."""

        def done(person: Person) -> Person:
            self.accounts.progress(person.id, stage, 0, 1)
            work(self, person)
            return person

        return self._do(self._wanted(people), done)

    def call(self, function: Callable[..., T], *arguments: Any) -> T:
        """The result of a function of `short_tasks.py`, as a Ray task, or what it raised."""
        task: Any = ray.remote(function)
        try:
            found: T = ray.get(task.options(num_cpus=short_tasks.CPUS).remote(*arguments))
            return found
        except ray.exceptions.RayTaskError as error:
            raise (error.cause or error) from None

    def _wanted(self, people: Sequence[Anybody]) -> list[Anybody]:
        """Who of them goes on, at the begin of a stage."""
        self.lease.check()
        wanted = self.arrivals.still_wanted([each.id for each in people])
        return [each for each in people if each.id in wanted]

    def _do(self, people: Sequence[Anybody], work: Callable[[Anybody], T]) -> list[T]:
        """What `work` makes of each; who cannot go on is noted with the reason and left out."""

        def one(each: Anybody) -> T | None:
            try:
                return work(each)
            except LeaseError:
                raise
            except Exception as error:
                record = self.accounts.ledger.records.get(each.id)
                if record and record.state == ledger.RUNNING:  # else they were cancelled, or are to begin anew
                    told = MagicIDError(cause(error), "submit again to try it again")
                    self.accounts.failed(each.id, error if isinstance(error, MagicIDError) else told)
            return None

        with ThreadPoolExecutor(SHORT) as threads:
            return [found for found in threads.map(one, people) if found is not None]
