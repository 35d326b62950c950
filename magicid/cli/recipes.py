"""`magicid examples`, `recipes` and `check`: what there is to begin with, and what a run would lack."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING

import typer

from magicid.cli.options import RECIPE, explicit_keys, load_recipe
from magicid.terminal import OVERRIDES, STATES, show, told_plainly

if TYPE_CHECKING:
    from magicid.recipe import Recipe
    from magicid.recipe.section import Section


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(examples)
    app.command()(recipes)
    app.command(context_settings=OVERRIDES)(check)


@told_plainly
def examples(folder: str = typer.Argument(..., help="a local folder, made if it is not there")) -> None:
    """Draw people of the face world to try things with, and write their manifests."""
    from pathlib import Path

    from magicid.world.examples import write_folder

    typer.echo(write_folder(Path(folder)))


@told_plainly
def recipes(name: str = typer.Argument("", help="a shipped recipe or a .toml file: all its keys")) -> None:
    """List the shipped recipes; or the keys of one, with their values and meanings."""
    from magicid import recipe

    if name:
        show(["key", "value", "meaning"], list(keys(recipe.load(name))))
        return
    rows = [[name, summary(recipe.load(name))] for name in recipe.shipped()]
    show(["recipe", "what it is"], rows)


@told_plainly
def check(
    context: typer.Context,
    recipe_name: str = RECIPE,
    out: str = typer.Option("", help="run directory to be written, on any fsspec URL"),
    cpus: float | None = typer.Option(None, help="CPUs of the whole cluster; without it: of this machine"),
    gpu_gib: float | None = typer.Option(None, help="Usable GiB of one GPU. Default: this machine's smallest GPU."),
) -> None:
    """Say what a run would lack, before hours are spent. Any recipe key can follow as --section.key=value."""
    settings = load_recipe(recipe_name, context)
    from magicid.operations.check import check as find

    findings = find(settings, out or None, cpus=cpus, gpu_gib=gpu_gib, explicit=explicit_keys(recipe_name, context))
    if findings:
        rows = [[finding.level, finding.subject, finding.problem, finding.action] for finding in findings]
        show(["level", "subject", "finding", "what to do"], rows, styles=STATES)
    errors = sum(finding.level == "error" for finding in findings)
    if errors:
        typer.echo(f"{errors} {'error' if errors == 1 else 'errors'}: the run would fail")
        raise typer.Exit(1)
    typer.echo(f"recipe {settings.name} is ready to run")


def keys(section: Section, before: str = "") -> Iterator[list[str]]:
    """Each key of a section with its value and what it means."""
    for name, field in type(section).model_fields.items():
        value = getattr(section, name)
        if hasattr(value, "model_fields_set"):
            yield from keys(value, f"{before}{name}.")
        else:
            yield [f"{before}{name}", json.dumps(value, ensure_ascii=False), field.description or ""]


def summary(settings: Recipe) -> str:
    """One line on a recipe."""
    video, text = settings.sampling, settings.prompts.name
    return (
        f"{settings.backbone.kind} at {settings.backbone.path}, {video.frames} frames of {video.width}x{video.height}, "
        f"prompts {text}, {settings.sft.steps} SFT and {settings.hpo.steps} HPO steps"
    )
