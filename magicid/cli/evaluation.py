"""`magicid evaluate` and `magicid results`: measure clips, and turn the measurements into tables and figures."""

from __future__ import annotations

import typer

from magicid.evaluation.resumable import CLIPS, IDENTITIES, NAME, OUT, RECIPE, parts, prepare, save
from magicid.terminal import OVERRIDES, escape_controls, exits_on_error

LOCATIONS = typer.Argument(
    ..., help="Run directories, or folders or files of evaluation rows. LOCATION=NAME labels that location's methods."
)


def register(app: typer.Typer) -> None:
    """Add the `evaluate` and `results` commands to `app`."""
    app.command(context_settings=OVERRIDES)(exits_on_error(evaluate))
    app.command("results")(exits_on_error(show_results))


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
    from magicid.devices import device_name
    from magicid.evaluation import folder
    from magicid.evaluation.metrics import Metrics

    settings = recipe.load(recipe_name, recipe.parse_overrides(context.args))
    metrics = Metrics.from_recipe(settings, device_name(device), threads)
    pending, people = prepare(settings, metrics, clips, identities, out)
    typer.echo(f"{len(pending)} clips to measure, {len(people) if people else 'no'} people")
    for part in parts(pending):
        save(out, [folder.measure_one(clip, people, metrics, name) for clip in part])
    typer.echo(f"wrote the rows to {out}; `magicid results {out}` builds the tables")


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
