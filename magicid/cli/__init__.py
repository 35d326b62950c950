"""The `magicid` command line. Each submodule defines a few related commands, and this module registers them."""

from __future__ import annotations

import io
import sys

import typer

from magicid.cli import (
    _decisions,
    _migrate,
    _prune,
    _verdicts,
    adapters,
    backup,
    captions,
    consent,
    evaluation,
    frames,
    generate,
    identities,
    models,
    plan,
    programs,
    provenance,
    recipes,
    runs,
    study,
)
from magicid.cli.groups import CommandsInPanels, ListByDefault
from magicid.version import VERSION, commit, describe

app = typer.Typer(
    cls=CommandsInPanels,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode="markdown",  # wraps the paragraphs of docstrings to the terminal's width
    help="Train, inspect and serve per-person video LoRAs.\n\n"
    "The main path is `plan` (cost), `models fetch`, `check`, `run` or `submit` (training), `review`, and then "
    "`batch` or `serve`. To try it on a CPU, start with `magicid examples`.",
)


def print_version(wanted: bool) -> None:
    """Print the version and exit if `--version` was given."""
    if wanted:
        typer.echo(f"magicid {describe(VERSION, commit())}")
        raise typer.Exit


@app.callback()
def options(
    version: bool = typer.Option(
        False, "--version", is_eager=True, callback=print_version, help="Print the version and exit."
    ),
) -> None:
    """Handle the options that come before a command."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # escape characters in names that the terminal cannot encode
        sys.stdout.reconfigure(errors="backslashreplace")


recipes.register(app)
programs.register(app)
backup.register(app)
app.command(context_settings={"ignore_unknown_options": True})(_migrate.migrate)
generate.register(app)
plan.register(app)
runs.register(app)
app.command()(_verdicts.verdicts)
app.command()(_prune.prune)
_decisions.register(adapters.app)
app.add_typer(adapters.app, name="adapters")
evaluation.register(app)
study.register(app)
provenance.register(app)

people = typer.Typer(
    cls=ListByDefault, no_args_is_help=True, help="Check manifests, manage consent and delete people from runs."
)
identities.register(people)
frames.register(people)
captions.register(people)
consent.register(people)
app.add_typer(people, name="identities")

folders = typer.Typer(cls=ListByDefault, help="List or download the models that a recipe needs.")
models.register(folders)
app.add_typer(folders, name="models")
