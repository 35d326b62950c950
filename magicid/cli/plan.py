"""`magicid plan`: estimates whether a run fits a GPU, how long it takes and what it costs."""

from __future__ import annotations

import json
import math
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Annotated

import typer

from magicid.cli._rehearse import _RECIPE, _REHEARSAL_FILE, _format_video, rehearse
from magicid.cli.options import _local_path, explicit_keys, load_recipe
from magicid.operations.planning.cards import CARDS
from magicid.utils.terminal import OVERRIDES, exits_on_error, show

if TYPE_CHECKING:
    from magicid.operations.planning._budget import Budget
    from magicid.operations.planning.fitting import Fit
    from magicid.operations.planning.plan import Plan
    from magicid.recipe import Recipe


def register(app: typer.Typer) -> None:
    """Add the `plan` and `rehearse` commands to `app`."""
    for command in (plan, rehearse):
        app.command(context_settings=OVERRIDES)(command)


@exits_on_error
def plan(
    context: typer.Context,
    recipe_name: str = _RECIPE,
    people: int = typer.Option(1, min=1, help="The number of people to train adapters for."),
    gpus: int = typer.Option(1, min=1, help="The number of GPUs."),
    gpu: str = typer.Option(
        "h100",
        help=f"The GPU model: {', '.join(CARDS)}, or its name in nvidia-smi. A rehearsed one replaces the default.",
    ),
    share: float | None = typer.Option(
        None,
        min=0.01,
        max=1,
        help="The fraction of the GPU's peak FLOP/s on clips; single frames get half of it. It replaces a "
        "rehearsal's measurements. The default depends on the GPU.",
    ),
    as_json: bool = typer.Option(
        False, "--json", help="Print JSON. `magicid.operations.planning.plan.to_json` documents the keys."
    ),
    rehearsal_file: str = typer.Option(
        "", "--rehearsal", help=f"The results of `magicid rehearse`. The default is {_REHEARSAL_FILE}, if it exists."
    ),
    price: Annotated[float | None, typer.Option(min=0, help="The price of one GPU-hour, in any currency.")] = None,
) -> None:
    """Estimate whether a run fits the GPU, the GPU-hours to rent and its duration.

    These include loading, scoring, streamed weights and idle GPUs. The details follow: the computation of each stage,
    and the memory of each process.

    The estimate is based on FLOP counts and needs no weights, GPU or cluster. If the model folder exists, the model's
    sizes are read from it. On a machine with a GPU, the command also says whether the job fits there. Speeds that
    `magicid rehearse` has measured for the same settings and GPU model replace the assumed ones. Override any
    recipe key with --section.key=value.
    """
    from magicid.operations.planning import cards, rehearsal
    from magicid.operations.planning import plan as planning
    from magicid.operations.planning._budget import budget
    from magicid.operations.planning.detection import _with_host_memory, planned_gib
    from magicid.operations.planning.scaling import speedup
    from magicid.utils import machine

    if price is not None and not math.isfinite(price):
        raise typer.BadParameter("give a number such as 3.49", param_hint="--price")
    settings = load_recipe(recipe_name, context)
    explicit = explicit_keys(recipe_name, context)
    local_gpus = machine.local_gpus()
    file = _local_path(rehearsal_file or _REHEARSAL_FILE)
    rows = rehearsal.read(file) if not share and (rehearsal_file or file.exists()) else []
    source = context.get_parameter_source("gpu")
    rehearsed = rehearsal.measured_card(settings, rows) if source and source.name == "DEFAULT" else None

    def plan_for(card: cards.Card) -> Plan:
        of_this_model = [local for local in local_gpus if cards.match_device_name(local.name) == card]
        card = replace(card, gib=planned_gib(settings, of_this_model) or card.gib)
        on_this_machine = _with_host_memory(settings, of_this_model)
        return rehearsal.with_measurements(planning.plan(on_this_machine, card, share, explicit), rows)

    planned = plan_for(rehearsed or cards.get(gpu))
    if rehearsed and not planned.measured:  # It was rehearsed with other settings.
        planned = plan_for(cards.get(gpu))
    card = planned.card
    total = budget(planned, people, gpus)
    if as_json:
        answer = {"fits": not _why_no_fit(planned, gpus), "gpu_hours": total.gpu_hours, **asdict(total)}
        answer["cost"] = None if price is None else price * total.gpu_hours
        typer.echo(json.dumps({"budget": answer, **planning.to_json(planned, people, gpus)}, indent=2))
        return
    _show_budget(planned, total, people, gpus, price)
    typer.echo(f"\n{settings.name}: {planned.source}. {card.title} {_format_speed(planned, is_given=bool(share))}")
    if rows and not planned.measured:
        typer.echo(f"{file} has no measurements for these settings on this GPU model.")
    typer.echo()
    show(["stage", "amount", "GPU-hours", "with cache"], _stage_rows(planned, people))
    if sample := max(stage.max_people for stage in planned.stages):
        typer.echo(f"SFT is evaluated only for the first {sample} people (evaluation.sft_identities).")
    if settings.evaluation.stops:
        _show_early_stop(planned, people)
    hours = planned.hours_on(gpus, people)
    typer.echo(
        f"\nOn {_format_gpus(planned, gpus)}, this computation takes at least {planning.format_hours(hours)} hours."
    )
    final, preview = (
        planning.format_hours(planned.hours_to_first_adapter(gpus, preview=flag)) for flag in (False, True)
    )
    typer.echo(f"One person's adapter is published after {final} hours; a preview (sft.preview) after {preview}.")
    if settings.hpo.steps:
        typer.echo(
            f"Each further HPO round adds {planning.format_hours(planned.round_hours())} GPU-hours for that person."
        )
    largest = max(planned.replica_sizes(gpus))
    for size in sorted({1, largest}):
        for quality, seconds in planned.served_videos(size).items():
            passes = settings.passes(quality)
            where = f"with replica_gpus={size}" if size > 1 else "on one GPU"
            typer.echo(f"A {quality} video takes {passes} transformer passes and, {where}, {_format_video(seconds)}.")
    if largest > 1:
        typer.echo(f"{largest} GPUs of one node are assumed to be {speedup(largest):.1f} times as fast as one.")
    typer.echo("These times include streamed weights, the VAE and MP4 encoding, but not loading and the reward models.")
    typer.echo('"with cache" means --backbone.cache=first-block.')
    if cached := [stage.name for stage in planned.stages if stage.cache_factor > 1]:
        typer.echo(f"Its published speed-up of {planning.CACHE_FACTOR} is assumed for: {', '.join(cached)}.\n")
    else:
        typer.echo("No gain is assumed, because we know of none for this model with these steps.\n")
    _show_memory(planned, explicit)
    if local_gpus:
        typer.echo(f"\nOn this machine ({', '.join(dict.fromkeys(local.name for local in local_gpus))}):")
        _show_machine(settings, explicit)


def _why_no_fit(planned: Plan, gpus: int) -> str:
    """Return why the job cannot run on so many of the planned GPUs, or "" if it can."""
    from magicid.operations.planning import fitting
    from magicid.operations.planning.sizes import sizes

    if planned.job and not planned.job.fits:
        return str(fitting.rejection(planned.job, sizes(planned.recipe)))
    resources = planned.recipe.resources
    needed = math.ceil(resources.workers_per_slot * resources.worker_gpus)
    return f"one training needs {needed} GPUs — give --gpus {needed} or more" if needed > gpus else ""


def _show_budget(planned: Plan, total: Budget, people: int, gpus: int, price: float | None) -> None:
    """Say whether the job fits and, if it does, what it costs."""
    from magicid.operations.planning.plan import format_hours

    if problem := _why_no_fit(planned, gpus):
        typer.echo(f"The job does not fit {_format_gpus(planned, gpus)}: {problem}")
        return
    job = planned.job
    how = ""
    if job and job.slowdown:
        how = f" with streamed weights and {math.ceil(job.host_gib)} GiB of host memory per GPU"
    elif job and job.recipe.backbone.storage_dtype:
        how = " with float8, which changes results"
    typer.echo(f"The job fits the {planned.card.title}{how}.")
    who = "One person takes" if people == 1 else f"{people} people take"
    each = f" ({total.gpu_hours / people:.2f} per person)" if people > 1 else ""
    typer.echo(
        f"{who} an estimated {format_hours(total.hours)} hours on {_format_gpus(planned, gpus)}. "
        f"Rent {format_hours(total.gpu_hours)} GPU-hours{each}."
    )
    if price is not None:
        each = f" ({price * total.gpu_hours / people:,.2f} per person)" if people > 1 else ""
        typer.echo(f"At {price:g} per GPU-hour, they cost {price * total.gpu_hours:,.2f}{each}.")
    uses = ", ".join(f"{use} {format_hours(hours)}" for use, hours in total.uses.items() if hours)
    typer.echo(f"GPU-hours by use: {uses}. Starting nodes, downloads and further HPO rounds add to them.")


def _format_gpus(planned: Plan, gpus: int) -> str:
    return f"{gpus} {planned.card.title}{'s' if gpus > 1 else ''}"


def _show_early_stop(planned: Plan, people: int) -> None:
    from magicid.operations.planning.plan import format_hours

    def describe(hours: dict[str, float]) -> str:
        least, typical, most = (format_hours(hours[key]) for key in ("least", "typical", "most"))
        return f"{least} to {most} GPU-hours, and about {typical} if the clips vary like published ones"

    first = planned.recipe.evaluation.stop_early_after
    before, after = map(planned.totals_with_early_stop, (first, first + 1))
    typer.echo(f"After {first} people, clear verdicts need fewer clips (evaluation.stop_early_after):")
    typer.echo(f"  each further person: {describe({key: after[key] - before[key] for key in after})}")
    if people > first:
        typer.echo(f"  all {people} people: {describe(planned.totals_with_early_stop(people))}")
    typer.echo("The budget above counts on these stops. The other figures assume that everyone gets all clips.")


def _format_speed(planned: Plan, *, is_given: bool) -> str:
    from magicid.operations.planning.plan import SINGLE_FRAME_SPEED

    if set(planned.measured) - {"copy", "mp4"}:
        return f"at {planned.speed / 1e12:.0f} TFLOP/s on clips, with measurements of: {', '.join(planned.measured)}"
    single = SINGLE_FRAME_SPEED * planned.share
    doubt = "" if is_given or planned.card.is_timed else " (no published timing supports this; run `magicid rehearse`)"
    return f"at {planned.share:.0%} of its {planned.card.tflops:.0f} TFLOP/s{doubt}, and {single:.0%} on single frames"


def _show_machine(settings: Recipe, explicit: set[str]) -> None:
    from magicid.operations.planning import requirements

    for finding in requirements.findings(settings, explicit):
        if finding.level != "ok" or finding.subject == requirements.JOB or not finding.subject.startswith("memory"):
            typer.echo(f"{finding.level:<8}{finding.line()}")


def _show_memory(planned: Plan, explicit: set[str]) -> None:
    from magicid.operations.planning import fitting, memory
    from magicid.operations.planning.sizes import sizes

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
    if planned.endpoint and planned.endpoint.fits:
        _show_full_length(planned.endpoint, explicit)


def _show_full_length(endpoint: Fit, explicit: set[str]) -> None:
    """Say whether the endpoint can serve videos of the model's full length, if the recipe's clips are shorter."""
    from magicid.errors import GpuMemoryError
    from magicid.operations.planning import fitting, memory
    from magicid.operations.planning.sizes import sizes

    recipe = endpoint._recipe_to_refit.with_overrides(endpoint.lossy)
    model_sizes = sizes(recipe)
    frames = model_sizes.model.full_frames
    if frames <= recipe.sampling.frames:
        return
    replica = memory.Replica(max_frames=frames)
    try:
        fit = fitting.require_fit(recipe, model_sizes, endpoint.gpu_gib, explicit=explicit, replica=replica)
        outcome = f"serve with max_frames={frames}. The estimated peak is {fit.peak_gib:.1f} GiB of GPU memory."
    except GpuMemoryError as error:
        outcome = str(error)
    typer.echo(f"Videos of {frames / recipe.sampling.fps:.0f} seconds: {outcome}")


def _stage_rows(planned: Plan, people: int) -> list[list[str]]:
    """Return the rows of the cost table: one per stage, followed by the totals.

    Each row gives the GPU-hours twice: without and with the first-block cache, which speeds up sampling.
    """
    from magicid.operations.planning import plan as planning
    from magicid.operations.planning.plan import CLASS_WORD, EVALUATION, PERSON

    plans = (planned, planned.with_cache())
    rows = [
        [stage.name, stage.amount, *(planning.format_hours(variant.hours(planned.speed)) for variant in pair)]
        for stage, *pair in zip(planned.stages, *(variant.stages for variant in plans))
    ]
    totals = {
        "per person": [variant.hours(PERSON) for variant in plans],
        "per person, with evaluation": [variant.hours(PERSON, EVALUATION) for variant in plans],
        "once per class word": [variant.hours(CLASS_WORD) for variant in plans],
    }
    if people > 1:
        totals[f"{people} people of one class word"] = [variant.total(people) for variant in plans]
        totals["per person in this batch"] = [variant.total(people) / people for variant in plans]
    return [*rows, [""] * 4, *([name, "", *map(planning.format_hours, hours)] for name, hours in totals.items())]
