"""Trains several variants of a run's settings on a few people (a pilot), and stores their comparison.

The comparison begins with a recommendation. Each of its *sides* holds the measurements and the cost of one variant, and
the first is the default, whose settings are unchanged. A second comparison can set standard sampling against fast mode,
which samples in a few steps with a distillation LoRA.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from magicid import storage
from magicid.errors import LeaseError, MagicIDError
from magicid.evaluation._comparison import compared, output, sides
from magicid.evaluation._comparison.compared import Comparison
from magicid.evaluation._comparison.margins import DEFAULT_MARGINS, Margins
from magicid.operations._pilot import fast_mode, recipe_files, recommendation
from magicid.operations._pilot.full_cost import Estimator
from magicid.operations._pilot.variants import Variant
from magicid.people import _owners
from magicid.recipe import FAST, STANDARD, Recipe
from magicid.runs import ledger
from magicid.runs.directory import Run
from ray_jobs.customize import Driver
from ray_jobs.runtime.cluster import submission
from ray_jobs.variants.modes import measure_missing_mode
from ray_jobs.variants.training import Outcome, train_all


@dataclass(frozen=True)
class Design:
    """The questions of a pilot.

    Attributes:
        recipe: The settings before they are fitted to the cluster.
        variants: The default, and then the others.
        compares_modes: Whether the default's adapters are also compared in the standard and the fast mode.
    """

    recipe: Recipe
    variants: Sequence[Variant]
    margins: Margins = field(default_factory=lambda: DEFAULT_MARGINS)
    compares_modes: bool = False


def train_and_compare(driver: Driver, design: Design) -> tuple[Comparison, str]:
    """Train the variants, and return their comparison and the location of its page. Raises MagicIDError."""
    outcomes, arrivals = train_all(driver, design.recipe, design.variants)
    mode_failures = None
    notes = []
    if design.compares_modes:
        try:
            mode_failures = measure_missing_mode(driver, design.recipe, [*arrivals.listed.values()], outcomes[0]).failed
        except LeaseError:
            raise
        except MagicIDError as error:  # The variants' result does not depend on it.
            notes.append(_modes_not_compared(error))
    while True:
        comparison = _compare(driver.run, design, outcomes, mode_failures)
        comparison = replace(comparison, notes=[*notes, *comparison.notes])
        page = output.store_in_run(comparison, driver.run)
        if not arrivals.resume_deletions():  # A deletion removes the page, which may have shown the person.
            if skipped := _owners.withdrawal_error(arrivals.accounts.run, arrivals.accounts.rejected):
                raise skipped
            return comparison, page


def _compare(
    run: Run, design: Design, outcomes: Sequence[Outcome], mode_failures: Mapping[str, str] | None
) -> Comparison:
    """Compare the stored measurements. `mode_failures` is None unless both modes were measured."""
    default = outcomes[0]
    records = [
        record
        for name, record in ledger.read(run).items()
        if record.revision == 1 and name in default.versions and record.adapter == default.versions[name]
    ]
    estimator = Estimator(design.recipe, default.mean_rounds, records)
    comparison = compared.compare([_side(run, outcome, estimator) for outcome in outcomes], design.margins)
    chosen = recommendation.choose(comparison)
    recipe_file = storage.public_name(recipe_files.location(run, chosen.name))
    advice = recommendation.advise(comparison, chosen, recipe_file, _full_run_command(run, recipe_file))
    comparison = replace(comparison, advice=advice, notes=[*comparison.notes, *_spent_hours(comparison)])
    if mode_failures is None:
        return comparison
    both = [
        replace(
            fast_mode.read_side(run, design.recipe, comparison.sides[0], mode, mode_failures),
            cost=estimator.per_person(fast_mode.in_mode(design.recipe, mode), default.mean_rounds),
        )
        for mode in (STANDARD, FAST)
    ]
    if not all(side.rows for side in both):
        error = MagicIDError("no person could be measured in both", "correct the problems in the pilot's output")
        return replace(comparison, notes=[_modes_not_compared(error), *comparison.notes])
    modes = compared.compare(both, design.margins)
    return replace(comparison, modes=replace(modes, advice=fast_mode.advise(modes, design.recipe, chosen.name)))


def _side(run: Run, outcome: Outcome, estimator: Estimator) -> sides.Side:
    variant = outcome.variant
    hours = None if outcome.seconds is None else outcome.seconds / 3600
    cost = estimator.per_person(variant.full_recipe(estimator.default), outcome.mean_rounds)
    side = sides.of_versions(run, variant.name, outcome.versions, outcome.failed, hours)
    notes = [f"the cost includes {outcome.mean_rounds:.2g} HPO rounds per person"] if outcome.mean_rounds > 1 else []
    return replace(side, changes=variant.changes, cost=cost, notes=notes)


def _spent_hours(comparison: Comparison) -> list[str]:
    spent = ", ".join(f"{side.name} {side.hours:,.2f}" for side in comparison.sides if side.hours is not None)
    shared = "Shared work, such as SFT, counts only for the first variant that needed it."
    return [f"{comparison.sides[0].hours_unit} spent in this pilot: {spent}. {shared}"] if spent else []


def _full_run_command(run: Run, recipe_file: str) -> str:
    out = f"{storage.public_name(run.location)}-full"
    options = ["--recipe", recipe_file, "--identities", "everyone.csv", "--out", out]
    return shlex.join(["magicid", "submit" if submission() else "run", *options])


def _modes_not_compared(error: MagicIDError) -> str:
    return f"The fast and the standard mode were not compared: {error}."
