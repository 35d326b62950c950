"""The command line: start a run or the endpoint, look before, and at what a run has made.

magicid examples FOLDER
magicid run --recipe face-world --identities FOLDER/demo.jsonl --out RUN
magicid serve RUN
magicid submit --recipe ... --identities ... --out RUN     (to a Ray cluster)
magicid recipes | models --recipe wan-480p
magicid models fetch --recipe wan-480p [--to s3://bucket/models]
magicid plan --recipe wan-480p --people 20 --gpus 8 --gpu h100     (GPU-hours, memory)
magicid rehearse --recipe wan-480p     (this machine's speed and memory)
magicid check --recipe wan-480p --out s3://bucket/run --hpo.steps=2000
magicid identities examples/identities --recipe face-world
magicid identities check people.csv --recipe face-world --out people.html
magicid identities caption people.jsonl --out captioned.jsonl --recipe face-world
magicid identities withdraw ID --run RUN | grant ID --run RUN --reference TEXT | history [ID] --run RUN
magicid identities delete ID --run RUN (or a folder of runs) --proof FILE
magicid adapters list RUN | show RUN IDENTITY (or IDENTITY@VERSION) | verify RUN
magicid adapters alias RUN IDENTITY@VERSION ALIAS | rollback RUN IDENTITY ALIAS | delete RUN IDENTITY (or @VERSION)
magicid adapters export RUN IDENTITY (or @VERSION, @ALIAS) --out FILE.safetensors
magicid adapters push RUN IDENTITY hf://TEAM/NAME (or a folder) | pull FROM RUN
magicid adapters add RUN NAME FILE.safetensors --recipe RECIPE --owner TENANT
magicid status RUN [--watch] [--json] [--failed]
magicid retry RUN ID... (or --failed, --all) | cancel RUN ID...
magicid report RUN
magicid evaluate --clips DIR --identities M --name NAME --out RESULTS
magicid results RESULTS... --out DIR
magicid study build RUN --methods base,sft,hpo --out DIR | score ANSWERS... --key DIR/key.json
magicid provenance CLIP
magicid admin add TENANT | tenants | set TENANT | rotate TENANT | remove TENANT | audit     (of the endpoint)
"""

from __future__ import annotations

import io
import sys

import typer

import magicid
from magicid import moved
from magicid.cli import (
    adapters,
    captions,
    consent,
    evaluation,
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
from magicid.cli.groups import ListByDefault

app = typer.Typer(no_args_is_help=True, pretty_exceptions_enable=False, help=__doc__)
__getattr__ = moved.names(__name__)


def tell_version(wanted: bool) -> None:
    """Print the version and end, where `--version` was given."""
    if wanted:
        typer.echo(f"magicid {magicid.__version__}")
        raise typer.Exit


@app.callback()
def options(
    version: bool = typer.Option(False, "--version", is_eager=True, callback=tell_version, help="print the version"),
) -> None:
    """The options that come before a command; they act by themselves."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # people's names are no reason to end where a terminal lacks a letter
        sys.stdout.reconfigure(errors="backslashreplace")


recipes.register(app)
programs.register(app)
generate.register(app)
plan.register(app)
runs.register(app)
app.add_typer(adapters.app, name="adapters")
evaluation.register(app)
study.register(app)
provenance.register(app)

people = typer.Typer(
    cls=ListByDefault, no_args_is_help=True, help="Check manifests, manage consent and delete people from runs."
)
identities.register(people)
captions.register(people)
consent.register(people)
app.add_typer(people, name="identities")

folders = typer.Typer(cls=ListByDefault, help="The model folders that a recipe reads, and their download.")
models.register(folders)
app.add_typer(folders, name="models")
