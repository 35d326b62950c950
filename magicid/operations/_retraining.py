"""Plans and requests further trainings: who takes part, what has changed for them, and what it will cost.

The plan is a forecast. The job decides again from the manifest that it is given (`ray_jobs.people.starting`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from magicid import storage
from magicid.adapters import _decisions, _standing
from magicid.operations._pilot.cost import comes_with_sft
from magicid.operations.planning import plan
from magicid.operations.sft_reuse import trains_same_sft
from magicid.people import _retrain_requests, originals
from magicid.people._overrides import apply_overrides
from magicid.people.enrolment_queue import UPLOADS
from magicid.people.manifests import ManifestRow
from magicid.people.privacy import permission
from magicid.recipe import Recipe
from magicid.runs import commands, ledger
from magicid.runs.directory import Run, identity_uri
from magicid.runs.ledger import Record
from magicid.schema import Identity
from magicid.utils import ids


class Work(Enum):
    """What a further training does. The values follow a number of people in the estimate."""

    RESTART = "from the start"
    REUSE_SFT = "from the stored SFT adapter"
    RESUME = "resumed, counted in full"
    CONTINUE = "continued unchanged"


@dataclass(frozen=True)
class Retraining:
    """One person's further training. `record` is their state before it, and `recipe` includes all overrides."""

    record: Record
    recipe: Recipe
    work: Work

    @property
    def trains_sft(self) -> bool:
        """Whether the estimate includes SFT."""
        return self.work in (Work.RESTART, Work.RESUME)


def select_rejected(run: Run, only: Collection[str] = ()) -> tuple[list[Record], dict[str, str]]:
    """Return the rejected people who can be retrained now, and the reason for each one who cannot, by id.

    Args:
        only: If it has any ids, the other people are ignored.

    Raises:
        StorageError: The run cannot be read.
    """
    standings = _standing.read_reviewed(run.location)
    rejected = {each.identity_id for each in standings if each.decision == _decisions.REJECTED}
    records = ledger.read(run)
    refusals = permission.read(run.location)
    selected = []
    skipped = {}
    for name in sorted({ids.known_as(name, rejected) for name in only} or rejected):
        if name not in rejected:
            skipped[name] = "no rejected version of this id needs a replacement"
        elif denial := refusals.why(name):
            skipped[name] = denial.problem
        elif name not in records:
            skipped[name] = "the adapter was not trained in this run"
        elif not commands.accepts(records[name], commands.RETRAIN):
            skipped[name] = "a training is already waiting or running"
        else:
            selected.append(records[name])
    return selected, skipped


def forecast(
    run: Run, recipe: Recipe, record: Record, overrides: Mapping[str, str], row: ManifestRow | None
) -> Retraining:
    """Return what a person's further training would do. Nothing is written.

    Args:
        overrides: The command's overrides, as TOML values by dotted key.
        row: The person's current manifest row. With None, the row counts as unchanged.

    Raises:
        IdentityError: The run cannot follow the overrides.
        StorageError: The run or a photo cannot be read.
    """
    name = record.identity_id
    person = run.identity(name) if run.has(identity_uri(name)) else None
    listed = row or ManifestRow(name, [], overrides=person.overrides if person else {})
    combined = {**listed.overrides, **_retrain_requests.read_overrides(run, name), **overrides}
    own = apply_overrides(replace(listed, overrides=combined), recipe)
    if person is None or _has_other_inputs(run, record, person, row):
        return Retraining(record, own, Work.RESTART)
    before = recipe.for_identity(person.overrides)
    if own.content_sha256 != before.content_sha256:
        return Retraining(record, own, Work.REUSE_SFT if trains_same_sft(before, own) else Work.RESTART)
    is_finished = record.state == ledger.DONE or record.has_published
    return Retraining(record, own, Work.CONTINUE if is_finished else Work.RESUME)


def _has_other_inputs(run: Run, record: Record, person: Identity, row: ManifestRow | None) -> bool:
    """Return whether anything but the overrides has changed. An enrolled person's captions are not in the run."""
    if ids.is_enrolled(person.identity_id):
        files = storage.list_files(run.path(UPLOADS, person.identity_id))
        photos = [file for file in files if not file.endswith((".selfie", ".partial"))]
        hashes = {"", *map(storage.sha256_stream, photos)}  # A photo that the job did not read has no stored hash.
        return len(photos) != len(person.originals) or not hashes.issuperset(person.originals)
    if row is None:
        return False
    is_untouched = originals.stamp(row.photos) == record.photos
    return not originals.is_same(replace(row, overrides=person.overrides), person, unchanged=is_untouched)


def describe_cost(trainings: Sequence[Retraining]) -> str:
    """Return a line with the steps of the trainings and, if they use GPUs, their estimated hours with one HPO round."""
    recipes = {training.recipe.sha256: training.recipe for training in trainings}
    plans = {digest: plan.of_run(recipe) for digest, recipe in recipes.items()}
    hours = sum(
        stage.hours(planned.speed)
        for training in trainings
        if (planned := plans[training.recipe.sha256])
        for stage in planned.stages
        if _is_repeated(stage, training)
    )
    sft_steps = sum(training.recipe.sft.steps for training in trainings if training.trains_sft)
    hpo_steps = sum(training.recipe.hpo.steps for training in trainings)
    works = [training.work for training in trainings]
    people = "; ".join(f"{works.count(work):,} {work.value}" for work in Work if work in works)
    gpu_time = f", {plan.format_hours(hours)} H100-hours without loading, scoring and idle GPUs" if hours else ""
    return f"estimated cost: {sft_steps:,} SFT steps, {hpo_steps:,} HPO steps{gpu_time} (people: {people})"


def _is_repeated(stage: plan.Stage, training: Retraining) -> bool:
    if stage.per == plan.CLASS_WORD or stage.max_people:
        return False
    if training.work == Work.REUSE_SFT:
        return not comes_with_sft(stage)
    return training.trains_sft or stage.busy != plan.SFT


def request(run: Run, record: Record, overrides: Mapping[str, str]) -> None:
    """Ask the driver, or the endpoint for an enrolled person, for a further training. Raises StorageError."""
    name = record.identity_id
    if overrides:  # They go first, so that the training cannot start without them.
        _retrain_requests.add_overrides(run, name, record.revision + 1, overrides)
    if ids.is_enrolled(name):
        _retrain_requests.ask_endpoint(run, name, record.revision + 1)
    else:
        commands.put(run, commands.RETRAIN, name)
