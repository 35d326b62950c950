"""The text of `magicid plan`: an answer that fits one screen, and the details."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterable, Iterator

import typer
from rich.filesize import decimal

from magicid.cli._rehearse import format_video
from magicid.errors import GpuMemoryError
from magicid.operations.planning import _fitting, _memory
from magicid.operations.planning._answer import Answer, Question
from magicid.operations.planning._savings import savings
from magicid.operations.planning._storage import adapter_seconds, model_bytes, peak_bytes, run_bytes
from magicid.operations.planning.plan import CLASS_WORD, CLIPS, HPO, SFT, SINGLE_FRAME_SPEED, Plan, format_hours
from magicid.operations.planning.scaling import speedup
from magicid.operations.planning.sizes import sizes
from magicid.utils.terminal import show

_LINES = 24
_COLUMNS = 80
_STAGE_NAMES = {SFT: "SFT", HPO: "HPO", CLIPS: "clips"}
_LOSSY_NAMES = {"backbone.tile_vae": "VAE tiles", "backbone.storage_dtype": "float8"}


def show_answer(question: Question, answer: Answer, price: float | None) -> None:
    """Print whether the job and the endpoint fit, as many problems as the screen holds, and the estimates."""
    title = answer.planned.card.title
    where = f"this machine's {title}" if answer.machine.gpus else f"the {title}"
    if problems := answer.errors:
        job = f"does not fit {where}"
        estimates = []
    else:
        job = f"fits {where}{_memory_savings(answer.job)}"
        estimates = _wrap(_estimates(question, answer, price))
        problems = [finding for finding in answer.findings if finding.level == "warning"]
    is_gpu_unusable = any(error.subject in ("NVIDIA driver", "GPU") for error in answer.errors)
    endpoint = (
        f"fits{_memory_savings(answer.endpoint)}" if answer.endpoint.fits and not is_gpu_unusable else "does not fit"
    )
    lines = _wrap([f"The job {job}.", f"The endpoint {endpoint}."])
    for problem in problems:
        wrapped = _wrap([f"{problem.level}: {problem.line()}"])
        if len(lines) + len(wrapped) + len(estimates) >= _LINES:
            lines.append(f"--details shows further {problem.level}s.")
            break
        lines += wrapped
    typer.echo("\n".join(lines + estimates))


def _wrap(paragraphs: Iterable[str]) -> list[str]:
    wrapper = textwrap.TextWrapper(_COLUMNS, subsequent_indent="  ", break_on_hyphens=False)
    return [line for paragraph in paragraphs for line in wrapper.wrap(paragraph) or [""]]


def _memory_savings(fit: _fitting.Fit) -> str:
    """Name the chosen settings that cost much time or change results."""
    lossy = " and ".join(_LOSSY_NAMES[key] for key in fit.lossy)
    means = filter(None, [fit.slowdown and "streamed weights", lossy and f"{lossy} (changes results)"])
    return " and".join(f" with {each}" for each in means)


def _estimates(question: Question, answer: Answer, price: float | None) -> Iterator[str]:
    total = answer.total
    people = question.people
    who = "1 person" if people == 1 else f"{people:,} people"
    gpus = "1 GPU" if question.gpus == 1 else f"{question.gpus} GPUs"
    yield ""
    yield f"Estimates for {question.recipe.name}, for {who} on {gpus} (more with --details):"
    if answer.knows_speed:
        each = f" ({format_hours(total.gpu_hours / people)} per person)" if people > 1 else ""
        cost = "pass the price per GPU-hour as --price" if price is None else f"{price * total.gpu_hours:,.2f}"
        yield f"  First adapter  {format_duration(total.first_adapter_hours)}"
        if 0 < total.first_verdicts < people:
            spent = f"{total.first_verdicts_hours / total.hours:.0%} of the GPU-hours"
            when = format_duration(total.first_verdicts_hours)
            yield f"  First verdicts {when}, for {total.first_verdicts} people, after {spent}"
        yield f"  Whole run      {format_duration(total.hours)}"
        yield f"  GPU-hours      {format_hours(total.gpu_hours)}{each}"
        yield f"  Price          {cost}"
        if measured := {_STAGE_NAMES[stage.busy]: None for stage in answer.planned.stages if stage.is_measured}:
            yield f"  Speed          measured on this GPU model for: {', '.join(measured)}"
    else:
        yield "  Time and price need this GPU's speed: run `magicid rehearse`, or give --gpu."
    models = decimal(int(sum(model_bytes(question.recipe))), precision=0)
    run = decimal(int(run_bytes(answer.planned, people)))
    peak = decimal(int(peak_bytes(answer.planned, people, question.gpus)))
    yield f"  Host memory    {math.ceil(answer.job.host_gib)} GiB per GPU"
    yield f"  Storage        {models} for the models, and {run} for the run"
    yield f"                 The run peaks at {peak} while it trains."
    if answer.knows_speed and (found := savings(answer.planned, people, question.gpus, question.explicit)):
        yield ""
        yield "The largest savings, each on its own:"
        for saving in found[:2]:
            yield f"  {saving.option} saves {saving.share:.0%} of the GPU-hours."
            yield f"    {saving.drawback}"


def show_details(question: Question, answer: Answer) -> None:
    """Print the assumptions, the parts of the budget, the times of a video, and each process's memory."""
    planned = answer.planned
    typer.echo(f"\nSizes: {planned.source}.")
    if question.rows and not planned.rehearsed:
        typer.echo("The rehearsal has no measurements for these settings on this GPU model.")
    if answer.knows_speed:
        typer.echo(f"Speed: {_format_speed(planned, is_given=bool(question.share))}.\n")
        _show_stages(question, answer)
        _show_videos(planned, question.gpus)
    typer.echo()
    rows = [[name, f"{need.total:.1f}", str(math.ceil(need.host))] for name, need in planned.memory.items()]
    show(["process", f"GPU GiB, of {planned.card.gib:g}", "host GiB"], rows)
    typer.echo(f"GPU figures are estimates and include {_memory.CUDA_OVERHEAD_GIB} GiB for CUDA itself.\n")
    for finding in answer.findings:
        typer.echo(f"{finding.level:<8}{finding.line()}")
    if answer.endpoint.fits:
        _show_full_length(answer.endpoint, question)


def _format_speed(planned: Plan, *, is_given: bool) -> str:
    if set(planned.measured) - {"copy", "mp4"}:
        shipped = [part for part in planned.measured if part not in planned.rehearsed]
        sources = {"measurements of": planned.rehearsed, "shipped measurements of": shipped}
        listed = ", and with ".join(f"{source}: {', '.join(parts)}" for source, parts in sources.items() if parts)
        return f"{planned.speed / 1e12:.0f} TFLOP/s on clips, with {listed}"
    single = SINGLE_FRAME_SPEED * planned.share
    doubt = "" if is_given or planned.card.is_timed else " (no published timing supports this; run `magicid rehearse`)"
    return f"{planned.share:.0%} of {planned.card.tflops:.0f} TFLOP/s{doubt}, and {single:.0%} on single frames"


def _show_stages(question: Question, answer: Answer) -> None:
    planned = answer.planned._with_cache_if_enabled()
    rows = []
    for stage in planned.stages:
        people = f"the first {stage.max_people} people" if stage.max_people else "each person"
        shared = "the run" if stage.max_people else "each class word"
        runs_for = shared if stage.per == CLASS_WORD else people
        speed = "measured" if stage.is_measured else "assumed"
        rows.append([stage.name, stage.amount, runs_for, format_hours(stage.hours(planned.speed)), speed])
    show(["stage", "amount", "runs for", "GPU-hours", "speed"], rows)
    uses = ", ".join(f"{use} {format_hours(hours)}" for use, hours in answer.total.uses.items() if hours)
    typer.echo("These hours are for one run of a stage, without loading and scoring.\n")
    typer.echo(f"The run's GPU-hours by use: {uses}. Starting nodes and downloads add to them.")
    totals = planned.totals_with_early_stop(question.people)
    if saved := totals["most"] - totals["typical"]:
        typer.echo(f"They count on clear verdicts saving {format_hours(saved)} (evaluation.stop_early_after).")
    typer.echo(f"The first preview (sft.preview) would come after {format_duration(answer.total.preview_hours)}.")
    if question.recipe.hpo.steps:
        typer.echo(f"Each further HPO round computes for {format_hours(planned.round_hours())} GPU-hours.")


def _show_videos(planned: Plan, gpus: int) -> None:
    largest = max(planned.replica_sizes(gpus))
    for size in sorted({1, largest}):
        for quality, seconds in planned.served_videos(size).items():
            passes = planned.recipe.passes(quality)
            where = f"with replica_gpus={size}" if size > 1 else "on one GPU"
            typer.echo(f"A {quality} video takes {passes} transformer passes and, {where}, {format_video(seconds)}.")
    loading_s = adapter_seconds(planned.recipe, sizes(planned.recipe))
    typer.echo(f"An idle replica first needs {loading_s:.1f} s to load an adapter that it has not cached.")
    if largest > 1:
        typer.echo(f"{largest} GPUs of one node are assumed to be {speedup(largest):.1f} times as fast as one.")


def _show_full_length(endpoint: _fitting.Fit, question: Question) -> None:
    """Say whether the endpoint can serve videos of the model's full length, if the recipe's clips are shorter."""
    recipe = endpoint._recipe_to_refit.with_overrides(endpoint.lossy)
    model_sizes = sizes(recipe)
    frames = model_sizes.model.full_frames
    if frames <= recipe.sampling.frames:
        return
    replica = _memory.Replica(max_frames=frames)
    try:
        fit = _fitting.require_fit(recipe, model_sizes, endpoint.gpu_gib, explicit=question.explicit, replica=replica)
        outcome = f"serve with max_frames={frames}. The estimated peak is {fit.peak_gib:.1f} GiB of GPU memory."
    except GpuMemoryError as error:
        outcome = str(error)
    typer.echo(f"Videos of {frames / recipe.sampling.fps:.0f} seconds: {outcome}")


def format_duration(hours: float) -> str:
    return f"{60 * hours:.0f} minutes" if hours < 2 else f"{format_hours(hours)} hours"
