"""`magicid evaluate`, `results` and `compare`: measure clips, tabulate the measurements and compare settings."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from magicid.evaluation._comparison.margins import MARGIN_HELP, parse_margins
from magicid.evaluation.resumable import CLIPS, IDENTITIES, NAME, OUT, RECIPE, parts, prepare, save
from magicid.utils.terminal import OVERRIDES, escape_controls, exits_on_error

LOCATIONS = typer.Argument(
    ..., help="Run directories, or folders or files of evaluation rows. LOCATION=NAME labels that location's methods."
)
SIDES = typer.Argument(
    ...,
    help="The baseline, then the others: RUN, RUN@VERSION or the output of `magicid evaluate`. =NAME adds a label.",
)
DETAILS = typer.Option([], "--details", help="Show this person's clips instead of a sample. May be repeated.")


def register(app: typer.Typer) -> None:
    """Add the `evaluate`, `results` and `compare` commands to `app`."""
    app.command(context_settings=OVERRIDES)(exits_on_error(evaluate))
    app.command("results")(exits_on_error(show_results))
    app.command("compare")(exits_on_error(show_comparison))


def evaluate(
    context: typer.Context,
    clips: str = CLIPS,
    identities: str = IDENTITIES,
    name: str = NAME,
    out: str = OUT,
    recipe_name: str = RECIPE,
    device: str = typer.Option("cpu", help="The torch device of the metric networks, such as cpu or cuda."),
    threads: int = typer.Option(
        1, min=1, help="The number of clips in which faces and optical flow are computed in parallel."
    ),
) -> None:
    """Compute the evaluation metrics for clips that another tool generated.

    Override any recipe key with --section.key=value.
    """
    from magicid import recipe
    from magicid.evaluation import folder
    from magicid.evaluation.metrics import Metrics
    from magicid.storage._quoting import as_argument
    from magicid.utils.devices import device_name

    settings = recipe.load(recipe_name, recipe.parse_overrides(context.args))
    metrics = Metrics.from_recipe(settings, device_name(device), threads)
    pending, people = prepare(settings, metrics, clips, identities, out)
    typer.echo(f"{len(pending)} clips to measure, {len(people) if people else 'no'} people")
    for part in parts(pending):
        save(out, [folder.measure_one(clip, people, metrics, name) for clip in part])
    typer.echo(f"wrote the rows to {out}; `magicid results {as_argument(out)}` builds the tables")


def show_results(
    locations: list[str] = LOCATIONS,
    out: str = typer.Option("results", help="The folder for results.md, results.json and the figures."),
    threshold: float | None = typer.Option(
        None, help="A face_sim threshold. Also report the share of clips above it, which pass face verification."
    ),
    reference: str = typer.Option(
        "", help="The reference for the Fréchet video distance: the output of `magicid evaluate` for reference clips."
    ),
) -> None:
    """Build tables and figures from evaluation results, and compare them with the paper's numbers."""
    from magicid.evaluation import _published, document, results

    counted = _published.read(locations)
    rows = counted.rows
    files = document.write(rows, out, results.read([reference]) if reference else [], threshold, counted.notes)
    typer.echo(f"{len(rows)} clips of {len({row.method for row in rows})} methods")
    for note in counted.notes:
        typer.echo(escape_controls(note))
    for file in files:
        typer.echo(f"{out}/{file}")


def show_comparison(
    locations: list[str] = SIDES,
    out: str = typer.Option("", help="The folder for the page. The default is the first run, or else `comparison`."),
    as_json: bool = typer.Option(False, "--json", help="Print JSON instead of the table."),
    details: list[str] = DETAILS,
    margin: Annotated[list[str] | None, typer.Option(help=MARGIN_HELP)] = None,
) -> None:
    """Say whether runs, versions or other tools' clips are better than a baseline, no worse, or worse."""
    from magicid import storage
    from magicid.evaluation._comparison import compared, output, sides
    from magicid.runs.directory import Run
    from magicid.storage._quoting import as_argument

    margins = parse_margins(margin or ())
    comparison = compared.compare(sides.read(locations), margins)
    typer.echo(json.dumps(output.to_json(comparison), indent=2) if as_json else output.text(comparison))
    out = out or next((side.run.location for side in comparison.sides if side.run), "comparison")
    typer.echo(f"\npage  {storage.public_name(output.store(comparison, out, details))}", err=as_json)
    if not Run(out).has("run.json"):
        typer.echo("This folder is outside a run, so remove it yourself when you delete a person.", err=as_json)
    elif any(side.run and side.run.location != Run(out).location for side in comparison.sides):
        reminder = f"It shows another run's people. When you delete one, also give --run {as_argument(out)}."
        typer.echo(reminder, err=as_json)
