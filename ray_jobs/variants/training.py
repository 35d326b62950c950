"""Trains a pilot's variants one after the other. It resumes, because each stage looks for its result first.

A pilot compares sets of changed settings (variants) on a few people. People without an adapter first get an ordinary
training. The job then runs once per variant, starting with the unchanged settings (the default), and keeps each
person's training files in a separate folder (a workspace). HPO is the preference training, which can take several
rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean

from magicid import adapters, storage
from magicid.adapters import _measurements, revisions
from magicid.errors import MagicIDError
from magicid.operations._pilot import reuse
from magicid.operations._pilot.variants import Variant
from magicid.people.manifests import ManifestRow
from magicid.people.privacy import permission
from magicid.recipe import Recipe
from magicid.runs import ledger
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from ray_jobs.customize import Driver, run_waves
from ray_jobs.monitoring.summary import write_report
from ray_jobs.variants.job import VariantJob
from ray_jobs.variants.people import ChosenArrivals, VariantLedger
from ray_jobs.variants.settings import with_overrides
from ray_jobs.variants.view import VariantRun


@dataclass
class Outcome:
    """A variant's results. The dictionaries are keyed by identity id, and `seconds` is its device time, if known."""

    variant: Variant
    versions: dict[str, str] = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)
    seconds: float | None = None
    rounds: dict[str, int] = field(default_factory=dict)

    @property
    def mean_rounds(self) -> float:
        """The mean number of HPO rounds. A shorter round saves nothing if people then need another one."""
        return fmean(self.rounds.values()) if self.rounds else 1.0


def train_all(driver: Driver, requested: Recipe, variants: Sequence[Variant]) -> tuple[list[Outcome], ChosenArrivals]:
    """Train and measure the variants, of which the first is the default. People who fail in it get no others.

    Args:
        requested: The pilot's recipe before it was fitted to the cluster.

    Returns:
        Each variant's outcome, and the last job's arrivals, which can complete further deletions.

    Raises:
        MagicIDError: no one has a version with the default settings, or the job cannot continue.
    """
    # After an interruption, a preview would count as a served version, which a pilot must not replace.
    settings = driver.settings.with_overrides({"sft.preview": False, "evaluation.stop_early_after": 0})
    driver = replace(driver, settings=settings)
    # A variant whose job cannot run stops the pilot before anyone is trained.
    drivers = {variant.name: with_overrides(driver, requested, variant.job_overrides) for variant in variants}
    first = _train_new_people(driver)
    default, *others = outcomes = [Outcome(variant) for variant in variants]
    default.failed = {row.name: row.problem for row in first.accounts.rejected if row.kind == "identity"}
    rows = [row for _, row in sorted(first.listed.items()) if row.id not in default.failed]
    arrivals = _train_variant(driver, rows, default, {})
    if not default.versions:
        raise MagicIDError(f"no identity of {driver.people} can be used", "correct the problems listed above")
    trained_rows = [row for row in rows if row.id in default.versions]
    for outcome in others:
        arrivals = _train_variant(drivers[outcome.variant.name], trained_rows, outcome, default.versions)
    for name in default.versions:
        _add_own_training(driver.run, name, first.ledger.records.get(name), outcomes)
    return outcomes, arrivals


def _add_own_training(run: Run, name: str, record: ledger.Record | None, outcomes: Sequence[Outcome]) -> None:
    """Add the cost of each of a person's ordinary versions to the first variant that reuses it."""
    for adapter, _ in _measurements.trained_versions(run, name):
        reusing = next((each for each in outcomes if each.versions.get(name) == adapter.version), None)
        if reusing and reusing.seconds is not None:  # The ledger has only the total of all revisions.
            reusing.seconds = reusing.seconds + record.device_seconds if record and record.revision == 1 else None


def _train_new_people(driver: Driver) -> ChosenArrivals:
    """Give people without a version their ordinary first one, which is served and which the default reuses."""
    writer = driver.open_ledger()

    def is_new(name: str) -> bool:
        return reuse.needs_first_training(driver.run, name, writer.records.get(name))

    arrivals = run_waves(driver, writer, partial(ChosenArrivals, is_new))
    if arrivals.accounts.begun:
        write_report(arrivals.accounts)
    return arrivals


def _train_variant(
    driver: Driver, rows: Sequence[ManifestRow], outcome: Outcome, baseline: Mapping[str, str]
) -> ChosenArrivals:
    variant = outcome.variant
    driver.display.say(" ".join([f"variant {variant.name}", *variant.changes]), "bold")
    with driver.display.for_variant(variant.name):
        return run_variant(driver, rows, outcome, partial(VariantJob, variant.name, baseline), _move_measurements)


def run_variant(
    driver: Driver,
    rows: Sequence[ManifestRow],
    outcome: Outcome,
    make_job: Callable[..., VariantJob],
    keep_measurements: Callable[[VariantRun, str, str], None],
) -> ChosenArrivals:
    """Run a job in the people's workspaces, and add each person's result to `outcome`.

    Args:
        keep_measurements: Receives the job's view of the run, and the id and version of each finished person.
    """
    variant = outcome.variant
    workspaces = {}
    for row in rows:
        try:
            permission.check(driver.run.location, row.id, row.consent or "")
            reuse.check_person(driver.run, row.id)
            workspaces[row.id] = reuse.workspace(driver.run, driver.settings, variant.applied_to(row))
        except MagicIDError as error:
            outcome.failed[row.id] = error.problem
            driver.display.say(f"skipped identity {row.id}: {error}", "yellow")
    view = VariantRun(driver.run, workspaces)
    arrivals = run_waves(
        replace(driver, run=view),
        VariantLedger(view, driver.lease.fence, driver.lease.check),
        partial(ChosenArrivals, lambda name: name in workspaces),
        make_job,
    )
    outcome.seconds = sum(record.device_seconds for record in arrivals.ledger.records.values())
    for name, record in arrivals.ledger.records.items():
        if record.state == ledger.DONE and record.adapter:
            keep_measurements(view, name, record.adapter)
            outcome.rounds[name] = _count_rounds(view, name, record.adapter)
            outcome.versions[name] = record.adapter
        else:
            outcome.failed[name] = record.problem or "the manifest no longer names this person"
    return arrivals


def _count_rounds(view: VariantRun, name: str, version: str) -> int:
    """Count the HPO rounds that were trained for a version, including discarded ones. Return 1 if that is unknown."""
    run = Run(view.location)
    rounds = view.hpo_rounds(name)
    if not rounds and revisions.read(run, name).published == version:
        rounds = run.hpo_rounds(name)
    return len(rounds) or 1


def _move_measurements(view: VariantRun, name: str, version: str) -> None:
    """Move a variant's held-out rows to its version, unless that was deleted, or is an ordinary one that has them."""
    run = Run(view.location)
    rows = view.read_parts(f"evaluation/{name}", MetricRow)
    known = {row.clip_id for row in _measurements.read(run, name, version) if not row.error}
    has_new_rows = any(row.clip_id not in known for row in rows)
    for adapter, manifest in adapters.list_manifests(run.location, name):
        if adapter.version == version and (has_new_rows or manifest.get("variant")):
            _measurements.store(run, adapter, rows)
    storage.remove(view.path("evaluation", name))
