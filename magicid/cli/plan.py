"""`magicid plan` and `magicid rehearse`: what a run costs, counted, and measured on the machine at hand."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from typing import TYPE_CHECKING

import typer

from magicid.cli.options import explicit_keys, load_recipe
from magicid.planning.cards import CARDS
from magicid.terminal import OVERRIDES, show, told_plainly

if TYPE_CHECKING:
    from magicid.planning.plan import Plan
    from magicid.planning.rehearsal import Row

_RECIPE = typer.Option("hunyuan-480p", "--recipe", help="a shipped recipe or a .toml file")
_PARTS = typer.Option([], "--part", help="transformer, vae, sft or hpo; may be given again; all if not")


def register(app: typer.Typer) -> None:
    """Add the commands."""
    for command in (plan, rehearse):
        app.command(context_settings=OVERRIDES)(command)


@told_plainly
def plan(
    context: typer.Context,
    recipe_name: str = _RECIPE,
    people: int = typer.Option(1, min=1, help="how many will be customised"),
    gpus: int = typer.Option(1, min=1, help="how many there are"),
    gpu: str = typer.Option("h100", help=f"which they are: {', '.join(CARDS)}"),
    share: float | None = typer.Option(None, min=0.01, max=1, help="of the GPU's peak that is reached; without it 0.4"),
    as_json: bool = typer.Option(False, "--json", help="for scripts; the keys are in magicid.planning.plan.to_json"),
) -> None:
    """Say what a run costs: GPU-hours of each stage, and memory. Any recipe key can follow as --section.key=value.

    It counts operations. No weights, GPU or cluster are needed; where the model folder is there, its sizes count.
    """
    from magicid.planning import cards
    from magicid.planning import plan as planning

    settings = load_recipe(recipe_name, context)
    card, explicit = cards.get(gpu), explicit_keys(recipe_name, context)
    card = replace(card, gib=settings.memory.gpu_gib or card.gib)
    planned = planning.plan(settings, card, share or planning.SHARE, explicit)
    if as_json:
        typer.echo(json.dumps(planning.to_json(planned, people, gpus), indent=2))
        return
    speed = f"{planned.share:.0%} of its {card.tflops:.0f} TFLOP/s"
    typer.echo(f"{settings.name}: {planned.source}. {card.title} at {speed}\n")
    show(["stage", "amount", "GPU-hours", "with cache"], _rows(planned, people))
    hours = planned.hours_on(gpus, people)
    typer.echo(f"\n{gpus} {card.title}{'s' if gpus > 1 else ''}: {_number(hours)} hours at least")
    typer.echo("Loading, the autoencoder and the reward models come on top.")
    factor = f"clips take 1/{planning.CACHE_FACTOR} of the time, as published for HunyuanVideo"
    typer.echo(f"With cache: --backbone.cache=first-block; {factor}.\n")
    _show_memory(planned, explicit)


def _show_memory(planned: Plan, explicit: set[str]) -> None:
    from magicid.planning import fitting, memory
    from magicid.planning.sizes import sizes

    rows = [
        [name, f"{need.total:.1f}", str(math.ceil(need.host)), planned.fits(need)]
        for name, need in planned.memory.items()
    ]
    show(["process", "GPU GiB", "host GiB", f"fits {planned.card.gib:g} GiB"], rows)
    typer.echo(f"\nGPU figures are estimates and include {memory.CUDA_OVERHEAD_GIB} GiB for CUDA itself.")
    for title, fit in (("Job", planned.job), ("Endpoint", planned.endpoint)):
        if fit and fit.fits:
            typer.echo(" ".join([f"{title}: {fit.summary()}", *fit.warnings()]))
        elif fit:
            typer.echo(f"{title}: {fitting.rejection(fit, sizes(planned.recipe))}")


@told_plainly
def rehearse(
    context: typer.Context,
    recipe_name: str = _RECIPE,
    parts: list[str] = _PARTS,
    out: str = typer.Option("rehearsal.jsonl", help="a local file that gets a line for each part"),
) -> None:
    """Run each stage once at its real size with random weights: seconds, speed, memory and kernels of this machine.

    No weights, Ray or network are needed. A part takes minutes; those of one file add up to hours for a person. Without
    a GPU, one block of each kind runs on a short clip and the rest is extrapolated. Exit code 1 when a part found too
    little memory.
    """
    from pathlib import Path

    from magicid.errors import MagicIDError
    from magicid.planning import cards, rehearsal
    from magicid.planning import plan as planning

    settings, file = load_recipe(recipe_name, context), Path(out)
    if unknown := sorted(set(parts) - set(rehearsal.PARTS)):
        raise MagicIDError(f"there is no part {unknown[0]!r}", f"give some of {', '.join(rehearsal.PARTS)}")
    rehearsal.prepare(file)
    failed = False
    for part in parts or rehearsal.PARTS:
        row = rehearsal.rehearse(part, settings)
        rehearsal.keep(row, file)
        typer.echo(_told(row))
        failed |= bool(row.problem)
    if hours := rehearsal.hours_of_a_person(settings, rehearsal.read(file)):
        typer.echo(f"a person takes {_number(hours)} hours of such a device, evaluation included")
        if card := cards.called(row.device):
            share = planning.plan(settings, card, 1.0).hours(planning.PERSON, planning.EVALUATION) / hours
            typer.echo(f"that is {share:.0%} of its peak: `magicid plan --share {share:.2f}`")
    if failed:
        raise typer.Exit(1)


def _told(row: Row) -> str:
    """A row for people."""
    if row.problem:
        return f"{row.part}: {row.problem}"
    told = [f"{row.part}: {_seconds(row.seconds)}"]
    if row.ran:
        told[0] += f", extrapolated from {_seconds(row.measured_s)} ({row.ran})"
    told += [f"{row.tflops:.3g} TFLOP/s", f"{row.peak_gib:.1f} GiB"]
    if row.attention:
        told.append(f"attention by {' and '.join(row.attention)}")
    return f"{'; '.join(told)}; on {row.device}"


def _rows(planned: Plan, people: int) -> list[list[str]]:
    """Stages, then sums."""
    from magicid.planning.plan import CLASS_WORD, EVALUATION, PERSON

    both = (planned, planned.with_cache())
    rows = [
        [stage.name, stage.amount, *(_number(one.hours(planned.speed)) for one in pair)]
        for stage, *pair in zip(planned.stages, *(one.stages for one in both))
    ]
    sums = {
        "a person": [one.hours(PERSON) for one in both],
        "a person, evaluation included": [one.hours(PERSON, EVALUATION) for one in both],
        "once for each class word": [one.hours(CLASS_WORD) for one in both],
    }
    if people > 1:
        sums[f"{people} people of one class word"] = [one.total(people) for one in both]
    return [*rows, [""] * 4, *([name, "", *map(_number, hours)] for name, hours in sums.items())]


def _number(hours: float) -> str:
    if hours < 0.01:
        return "under 0.01"
    return f"{hours:,.0f}" if hours >= 100 else f"{hours:.1f}" if hours >= 1 else f"{hours:.2f}"


def _seconds(seconds: float) -> str:
    return f"{seconds:,.0f} s" if seconds >= 100 else f"{seconds:.2g} s"
