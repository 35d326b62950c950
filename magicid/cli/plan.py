"""`magicid plan` and `magicid rehearse`: estimate a run's cost from FLOP counts, or measure it on this machine."""

from __future__ import annotations

import json
import math
from dataclasses import asdict, replace
from typing import TYPE_CHECKING

import typer

from magicid.cli.options import _local_path, explicit_keys, load_recipe
from magicid.operations.planning.cards import CARDS
from magicid.utils.terminal import OVERRIDES, exits_on_error, show

if TYPE_CHECKING:
    from magicid.operations.planning.fitting import Fit
    from magicid.operations.planning.plan import Plan
    from magicid.operations.planning.rehearsal import Row
    from magicid.operations.planning.video_time import VideoTime

_RECIPE = typer.Option(
    "hunyuan-480p", "--recipe", help="The name of a shipped recipe, or the path or URL of a .toml file."
)
_REHEARSAL_FILE = "rehearsal.jsonl"
_PARTS = typer.Option(
    [], "--part", help="A part to run: transformer, vae, sft, hpo or mp4. May be repeated. The default is all parts."
)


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
    gpu: str = typer.Option("h100", help=f"The GPU model: {', '.join(CARDS)}. A rehearsed one replaces the default."),
    share: float | None = typer.Option(
        None,
        min=0.01,
        max=1,
        help="The fraction of the GPU's peak FLOP/s on clips; single frames get half of it. It replaces a "
        "rehearsal's measurements. The default is 0.4.",
    ),
    as_json: bool = typer.Option(
        False, "--json", help="Print JSON. `magicid.operations.planning.plan.to_json` documents the keys."
    ),
    rehearsal_file: str = typer.Option(
        "", "--rehearsal", help=f"The results of `magicid rehearse`. The default is {_REHEARSAL_FILE}, if it exists."
    ),
) -> None:
    """Estimate a run's GPU-hours per stage and its memory per process.

    The estimate is based on FLOP counts and needs no weights, GPU or cluster. If the model folder exists, the model's
    sizes are read from it. On a machine with a GPU, the command also says whether the job fits there. Speeds that
    `magicid rehearse` has measured for the same settings and GPU model replace the assumed ones. Override any
    recipe key with --section.key=value.
    """
    from magicid.operations.planning import cards, rehearsal
    from magicid.operations.planning import plan as planning
    from magicid.operations.planning.detection import planned_gib
    from magicid.operations.planning.scaling import speedup
    from magicid.utils import machine

    settings = load_recipe(recipe_name, context)
    explicit = explicit_keys(recipe_name, context)
    local_gpus = machine.local_gpus()
    file = _local_path(rehearsal_file or _REHEARSAL_FILE)
    rows = rehearsal.read(file) if not share and (rehearsal_file or file.exists()) else []
    source = context.get_parameter_source("gpu")
    rehearsed = rehearsal.measured_card(settings, rows) if source and source.name == "DEFAULT" else None

    def plan_for(card: cards.Card) -> Plan:
        of_this_model = [local for local in local_gpus if cards.called(local.name) == card]
        card = replace(card, gib=planned_gib(settings, of_this_model) or card.gib)
        return rehearsal.with_measurements(planning.plan(settings, card, share or planning.SHARE, explicit), rows)

    planned = plan_for(rehearsed or cards.get(gpu))
    if rehearsed and not planned.measured:  # It was rehearsed with other settings.
        planned = plan_for(cards.get(gpu))
    card = planned.card
    if as_json:
        typer.echo(json.dumps(planning.to_json(planned, people, gpus), indent=2))
        return
    typer.echo(f"{settings.name}: {planned.source}. {card.title} {_format_speed(planned)}")
    if rows and not planned.measured:
        typer.echo(f"{file} has no measurements for these settings on this GPU model.")
    typer.echo()
    show(["stage", "amount", "GPU-hours", "with cache"], _stage_rows(planned, people))
    if sample := max(stage.max_people for stage in planned.stages):
        typer.echo(f"SFT is evaluated only for the first {sample} people (evaluation.sft_identities).")
    if settings.evaluation.stops:
        _show_early_stop(planned, people)
    hours = planned.hours_on(gpus, people)
    typer.echo(f"\n{gpus} {card.title}{'s' if gpus > 1 else ''}: at least {planning.format_hours(hours)} hours")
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
    typer.echo("The times include the VAE and MP4 encoding, but not model loading and the reward models.")
    typer.echo('"with cache" means --backbone.cache=first-block.')
    if cached := [stage.name for stage in planned.stages if stage.cache_factor > 1]:
        typer.echo(f"Its published speed-up of {planning.CACHE_FACTOR} is assumed for: {', '.join(cached)}.\n")
    else:
        typer.echo("No gain is assumed, because we know of none for this model with these steps.\n")
    _show_memory(planned, explicit)
    if local_gpus:
        typer.echo(f"\nOn this machine ({', '.join(dict.fromkeys(local.name for local in local_gpus))}):")
        _show_machine(planned, explicit)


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
    typer.echo("The other figures assume that everyone gets all clips.")


def _format_speed(planned: Plan) -> str:
    from magicid.operations.planning.plan import SINGLE_FRAME_SPEED

    if planned.measured:
        return f"at {planned.speed / 1e12:.0f} TFLOP/s on clips, with measurements of: {', '.join(planned.measured)}"
    single = SINGLE_FRAME_SPEED * planned.share
    return f"at {planned.share:.0%} of its {planned.card.tflops:.0f} TFLOP/s, and {single:.0%} on single frames"


def _show_machine(planned: Plan, explicit: set[str]) -> None:
    from magicid.operations.planning import requirements

    for finding in requirements.findings(planned.recipe, explicit):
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

    recipe = endpoint.recipe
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


@exits_on_error
def rehearse(
    context: typer.Context,
    recipe_name: str = _RECIPE,
    parts: list[str] = _PARTS,
    out: str = typer.Option(_REHEARSAL_FILE, help="A local JSON Lines file that receives one result per part."),
) -> None:
    """Measure this machine's speed and memory by running each stage once with random weights.

    The parts are transformer, vae, sft, hpo and mp4. Each runs at its real size, takes up to minutes, and reports which
    attention kernels it used. The command needs no model files, Ray or network access. It combines all results in the
    --out file into estimates of the hours per person and the seconds per served video.

    On a GPU, a part runs with the memory-saving settings that the job would choose, and also holds the memory of the
    other models in the job's process. Training uses the engine of a job's single worker. The HPO step decodes the
    largest permitted faces, and uses the recipe's face recogniser once `magicid models fetch` has downloaded it.

    Without a GPU, only one model block of each kind is run, on a short clip, and the full cost is extrapolated.

    The exit code is 1 if a part ran out of memory. Override any recipe key with --section.key=value.
    """
    from magicid.errors import MagicIDError
    from magicid.operations.planning import plan as planning
    from magicid.operations.planning import rehearsal

    settings = load_recipe(recipe_name, context)
    file = _local_path(out)
    if unknown := sorted(set(parts) - set(rehearsal.PARTS)):
        raise MagicIDError(f"there is no part {unknown[0]!r}", f"choose from {', '.join(rehearsal.PARTS)}")
    if not set(parts) <= set(rehearsal.runnable_parts()):
        raise MagicIDError("the part 'mp4' needs PyAV and OpenCV", "install them, or leave that part out")
    rehearsal.prepare(file)
    if fit := rehearsal.fit_to_local_gpu(settings, explicit_keys(recipe_name, context)):
        settings = fit.recipe
        typer.echo(fit.summary())
    failed = False
    for part in parts or rehearsal.runnable_parts():
        row = rehearsal.rehearse(part, settings)
        rehearsal.keep(row, file)
        typer.echo(_format_result(row))
        if row.warning:
            typer.echo(f"warning: {row.warning}")
        failed |= bool(row.problem)
    rows = rehearsal.read(file)
    for quality, seconds in rehearsal.served_videos(settings, rows).items():
        typer.echo(f"a {quality} video takes {_format_video(seconds)}")
    if hours := rehearsal.hours_of_a_person(settings, rows):
        typer.echo(f"one person takes {planning.format_hours(hours)} hours on this device, including the evaluation")
    if rehearsal.measured_card(settings, rows):
        typer.echo(f"`magicid plan --recipe {recipe_name} --rehearsal {file}` uses these measurements")
    if failed:
        raise typer.Exit(1)


def _format_result(row: Row) -> str:
    """Format the measured time, throughput and memory of one part of `magicid rehearse` as a line of text."""
    if row.problem:
        return f"{row.part}: {row.problem}"
    fields = [f"{row.part}: {_format_seconds(row.seconds)}"]
    if row.ran:
        fields[0] += f", extrapolated from {_format_seconds(row.measured_s)} ({row.ran})"
    if row.tflops:
        fields += [f"{row.tflops:.3g} TFLOP/s", f"{row.peak_gib:.1f} GiB"]
    if row.attention:
        fields.append(f"attention by {' and '.join(row.attention)}")
    return f"{'; '.join(fields)}; on {row.device}"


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


def _format_video(seconds: VideoTime) -> str:
    parts = ", ".join(f"{name} {_format_seconds(value)}" for name, value in asdict(seconds).items())
    return f"{_format_seconds(seconds.total)} ({parts})"


def _format_seconds(seconds: float) -> str:
    return f"{seconds:,.0f} s" if seconds >= 10 else f"{seconds:.2g} s"
