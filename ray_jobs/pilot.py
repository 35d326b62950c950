"""The pilot, which trains variants of a recipe for a few people and compares them.

    python -m ray_jobs.pilot --recipe demo --identities examples/demo.jsonl --out runs/pilot

`magicid._pilot` plans it, and `variants/` runs the training job once for each variant.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any

import typer

from magicid import _help, recipe, storage, terminal
from magicid._comparison import compared, output, sides
from magicid._pilot import cost, recipe_files, variants
from magicid._pilot.variants import Variant
from magicid.errors import ManifestError
from magicid.people import manifests
from magicid.planning import plan
from magicid.recipe import Recipe
from magicid.runs.directory import Run
from ray_jobs.customize import Driver, exiting_on_error, explaining_ray_errors, open_run
from ray_jobs.runtime.cluster import check_manifest_location, connect, run_location
from ray_jobs.variants.training import Outcome, train_all

_SHARED_HOURS = "Shared work, such as SFT, counts only in the hours of the first variant that needed it."


def pilot(
    people: str, out: str, recipe_name: str, overrides: dict[str, Any], named: Sequence[Variant], *, dry_run: bool
) -> None:
    """Check the variants and print their cost. Unless `dry_run` is set, connect to Ray, and train and compare them.

    Raises:
        MagicIDError: a variant cannot be applied, the job cannot continue, or nothing can be compared.
    """
    run = Run(run_location(out))
    check_manifest_location(people)
    settings, explicit = run.recipe_for(recipe_name, overrides), recipe.explicit_keys(recipe_name, overrides)
    tried = [variants.DEFAULT, *(named or variants.standard(settings))]
    _check_and_estimate(run, settings, people, tried)
    if dry_run:
        return
    connect(settings)
    with explaining_ray_errors(), open_run(settings, people, out, explicit=explicit) as driver:
        files = [recipe_files.write(run, recipe_name, settings, explicit, variant) for variant in tried]
        comparison, page = train_and_compare(driver, tried)
    typer.echo(f"\n{output.text(comparison)}\n")
    for variant, file in zip(tried, files):
        typer.echo(f"recipe   {storage.public_name(file)}")
        if planned := plan.of_run(settings.for_identity(dict(variant.overrides))):
            hours = plan.format_hours(planned.hours(plan.PERSON))
            typer.echo(f"         an estimated {hours} {planned.card.title}-hours per person, before the evaluation")
    typer.echo(f"page     {storage.public_name(page)}")


def _check_and_estimate(run: Run, settings: Recipe, people: str, tried: Sequence[Variant]) -> None:
    run.check_recipe(settings)
    rows = variants.usable_rows(settings, manifests.read_manifest(people)[0])
    if not rows:
        raise ManifestError(f"{storage.public_name(people)} has no usable row", "run `magicid identities check` on it")
    variants.check(run, settings, rows, tried)
    for variant in tried[1:]:
        typer.echo(terminal.escape_controls(f"{variant.name}: {', '.join(variant.changes)}"))
    typer.echo("\nEstimated cost of the adapters, with one HPO round each:")
    terminal.show(*cost.table(cost.estimate(run, settings, rows, tried)))


def train_and_compare(driver: Driver, tried: Sequence[Variant]) -> tuple[compared.Comparison, str]:
    """Train the variants, and return their comparison with the first one and the location of its page."""
    outcomes, arrivals = train_all(driver, tried)
    while True:
        comparison = compared.compare([_side(driver, outcome) for outcome in outcomes])
        comparison = replace(comparison, notes=[*comparison.notes, _SHARED_HOURS])
        page = output.store_in_run(comparison, driver.run)
        if not arrivals.resume_deletions():  # A deletion removes the page, which may have shown the person.
            return comparison, page


def _side(driver: Driver, outcome: Outcome) -> sides.Side:
    hours = None if outcome.seconds is None else outcome.seconds / 3600
    return sides.of_versions(driver.run, outcome.variant.name, outcome.versions, outcome.failed, hours)


app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode="markdown")


@app.command(cls=_help.Command, context_settings={"allow_extra_args": True, "ignore_unknown_options": True})
def main(
    context: typer.Context,
    identities: str = typer.Option(..., help="A manifest or a folder of a few people, as for `magicid run`."),
    out: str = typer.Option(..., help="A new or existing run directory, as a path or an fsspec URL."),
    recipe_name: str = typer.Option("face-world", "--recipe", help="The name of a shipped recipe, or a .toml file."),
    variant: Annotated[
        list[str] | None,
        typer.Option(help="`NAME:KEY=VALUE,...` with sft, hpo or selection keys. Repeat it for each variant."),
    ] = None,
    dry_run: bool = typer.Option(False, "--dry-run", help="Only check the variants and print the estimated cost."),
) -> None:
    """Train variants of a recipe for a few people, and compare them with the recipe itself.

    Without --variant, it tries up to four standard variants. Repeat the command to resume. --section.key=value changes
    the recipe for all variants.
    """
    with exiting_on_error():
        named = [variants.parse(text) for text in variant or ()]
        pilot(identities or os.curdir, out, recipe_name, recipe.parse_overrides(context.args), named, dry_run=dry_run)


if __name__ == "__main__":
    app()
