"""`magicid rehearse`: measures this machine's speed and memory, or finds its fastest settings."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from magicid.cli._local_paths import local_path
from magicid.cli.options import explicit_keys, load_recipe
from magicid.utils.terminal import escape_controls, exits_on_error

if TYPE_CHECKING:
    from magicid.operations.planning._tuning import Trial
    from magicid.operations.planning.rehearsal import Row
    from magicid.operations.planning.video_time import VideoTime
    from magicid.recipe import Recipe

RECIPE_ARGUMENT = typer.Option(
    "hunyuan-480p", "--recipe", help="The name of a shipped recipe, or the path or URL of a .toml file."
)
REHEARSAL_FILE = "rehearsal.jsonl"
_PARTS = typer.Option(
    [],
    "--part",
    help="A part to run: transformer, vae, sft, hpo, mp4 or copy. May be repeated. The default is all parts.",
)


@exits_on_error
def rehearse(
    context: typer.Context,
    recipe_name: str = RECIPE_ARGUMENT,
    parts: list[str] = _PARTS,
    out: str = typer.Option(REHEARSAL_FILE, help="A local JSON Lines file that receives one result per part."),
    tune: Annotated[
        bool, typer.Option("--tune", help="Find the fastest attention backend and compilation setting instead.")
    ] = False,
) -> None:
    """Measure this machine's speed and memory by running each stage once with random weights.

    The parts are transformer, vae, sft, hpo, mp4 and copy, which times the copies of streamed weights. Each runs at its
    real size, and reports its attention kernels. On a GPU, each part is timed after a warm-up, with compiled blocks if
    a job would compile them. The command needs no model files, Ray or network access. It combines all results in the
    --out file into estimates of the hours per person and the seconds per served video.

    If fast mode's distillation LoRA has been downloaded, the command first checks that it fits the video model. It uses
    the published configuration if the model itself is missing.

    On a GPU, a part runs with the memory-saving settings that the job would choose, and also holds the memory of the
    other models in the job's process. Training uses the engine of a job's single worker. The HPO step decodes the
    largest permitted faces, and uses the recipe's face recogniser once `magicid models fetch` has downloaded it.

    Without a GPU, only one model block of each kind is run, on a short clip, and the full cost is extrapolated.

    With --tune, each installed attention backend takes turns with the default, without and with compilation, on one
    block of each kind. A candidate that crashes, hangs, needs more memory or differs beyond rounding is skipped. The
    command prints the settings that save more than the noise. For a job, the saving includes training, and only an
    attention backend is recommended, because a job decides automatically whether to compile.

    The exit code is 1 if a part ran out of memory. Override any recipe key with --section.key=value.
    """
    from magicid.errors import MagicIDError
    from magicid.operations.planning import rehearsal

    settings = requested = load_recipe(recipe_name, context)
    explicit = explicit_keys(recipe_name, context)
    file = local_path(out)
    if unknown := sorted(set(parts) - set(rehearsal.PARTS)):
        raise MagicIDError(f"there is no part {unknown[0]!r}", f"choose from {', '.join(rehearsal.PARTS)}")
    if not set(parts) <= set(rehearsal.runnable_parts()):
        raise MagicIDError("the part 'mp4' needs PyAV and OpenCV", "install them, or leave that part out")
    if tune and parts:
        raise MagicIDError("--tune runs no parts", "leave out either --tune or --part")
    _fit_fast_lora(settings)
    if not tune:
        rehearsal.prepare(file)
    if fit := rehearsal.fit_to_local_gpu(settings, explicit):
        settings = fit.recipe
        typer.echo(fit.summary())
    if tune:
        _tune(settings)
        return
    failed = False
    for row in rehearsal.rehearse_parts(parts or rehearsal.runnable_parts(), settings):
        rehearsal.keep(row, file)
        typer.echo(_format_result(row))
        if row.warning:
            typer.echo(f"warning: {row.warning}")
        failed |= bool(row.problem)
    rows = rehearsal.read(file)
    for quality, seconds in rehearsal.served_videos(settings, rows).items():
        typer.echo(f"a {quality} video takes {format_video(seconds)}")
    if hours := rehearsal.hours_of_a_person(settings, rows):
        typer.echo(_format_person(requested, explicit, rows, computing_hours=hours))
    if rehearsal.measured_card(settings, rows):
        typer.echo(f"`magicid plan --recipe {recipe_name} --rehearsal {file}` uses these measurements")
    if failed:
        raise typer.Exit(1)


def _fit_fast_lora(settings: Recipe) -> None:
    """Raise the error of a downloaded distillation LoRA if a run needs that LoRA, and otherwise print it."""
    from magicid.operations._start_check import fast_lora_error

    if error := fast_lora_error(settings):
        if settings.makes_fast_clips:
            raise error
        typer.echo(f"warning: {escape_controls(str(error))}")


def _format_person(recipe: Recipe, explicit: Collection[str], rows: list[Row], computing_hours: float) -> str:
    """Give the GPU-hours of `magicid plan`. It has none for a CPU, where only the computation can be estimated."""
    from magicid.operations.planning._answer import Question
    from magicid.operations.planning._budget import gpus_of_one_training
    from magicid.operations.planning.plan import format_hours, sentence

    question = Question(recipe, explicit, people=1, gpus=gpus_of_one_training(recipe), share=None, rows=rows)
    if answer := question.on_rehearsed_gpu():
        return sentence(answer.planned)
    return f"this device computes for {format_hours(computing_hours)} hours per person, without loading and scoring"


def _format_result(row: Row) -> str:
    """Format the measured time, throughput and memory of one part of `magicid rehearse` as a line of text."""
    if row.problem:
        return f"{row.part}: {row.problem}"
    if row.part == "copy":
        return f"copy: {row.copied_gb / row.seconds:.1f} GB/s from host memory; on {row.device}"
    fields = [f"{row.part}: {_format_seconds(row.seconds)}"]
    if row.ran:
        fields[0] += f", extrapolated from {_format_seconds(row.measured_s)} ({row.ran})"
    if row.own_clip_s:
        fields[0] += f" with new pairs, and {_format_seconds(row.own_clip_s)} without pairs"
    if row.is_compiled:
        fields.append(f"compiled ({_format_seconds(row.uncompiled_s)} uncompiled)" if row.uncompiled_s else "compiled")
    if row.tflops:
        fields += [f"{row.tflops:.3g} TFLOP/s", f"{row.peak_gib:.1f} GiB"]
    if row.attention:
        fields.append(f"attention by {' and '.join(row.attention)}")
    return f"{'; '.join(fields)}; on {row.device}"


def _tune(settings: Recipe) -> None:
    """Print each candidate's result as it arrives, and then the settings to use."""
    from magicid.operations.planning import _tuning as tuning
    from magicid.operations.planning._tuning_trial import compare
    from magicid.utils.devices import device_name

    found: list[Trial] = []
    for trial in tuning.trials(
        settings,
        tuning.installed_backends(on_gpu=device_name() != "cpu"),
        partial(tuning.run_in_subprocess, measure=compare),
    ):
        if not found:
            typer.echo(f"Each candidate takes turns with the default settings, with {trial.setup}.")
        found.append(trial)
        typer.echo(f"{trial.candidate}: {_format_trial(trial)}")
    uncompiled = [trial for trial in found if not trial.candidate.compile]  # A job decides on compiling by itself.
    if job := tuning.best(uncompiled, tuning.work_of_a_person(settings)):
        typer.echo(
            f"For a job, use {_format_settings(job.trial, '--')}. That saves an estimated "
            f"{_format_seconds(job.saved_s)} of the {_format_seconds(job.default_s)} that the transformer computes "
            f"for one person's training and clips ({job.saved_s / job.default_s:.0%})."
        )
    else:
        typer.echo("For a job, keep the defaults. It compiles by itself, and no backend saves more than the noise.")
    if video := tuning.best(found, tuning.Work(settings.passes("standard"))):
        starting_s = tuning.compiling_seconds(video.trial, tuning.REPLICA_COMPILATIONS)
        repaid = f" With mixed requests, each new process compiles for about {_format_seconds(starting_s)}, "
        repaid += f"which pays off after {math.ceil(starting_s / video.saved_s)} videos."
        typer.echo(
            f"For an endpoint or a large batch, set {_format_settings(video.trial, '')} in its recipe. That saves an "
            f"estimated {_format_seconds(video.saved_s)} per standard video.{repaid if starting_s else ''}"
        )
    else:
        typer.echo("For an endpoint or a batch, keep the defaults. No candidate saves more than the noise.")


def _format_trial(trial: Trial) -> str:
    if trial.problem:
        return f"skipped, because {trial.problem}"
    fields = [f"{_format_ratios(trial.ratios)} of the default's time"]
    fields += [f"{_format_ratios(ratios)} in {stage.upper()}" for stage, ratios in trial.training_ratios.items()]
    if trial.candidate.compile:
        fields.append(f"{_format_seconds(trial.compile_s)} to compile")
    if not trial.is_exact:
        fields.append("never recommended, because its 8 bits change results")
    return "; ".join(fields)


def _format_ratios(ratios: tuple[float, ...]) -> str:
    from magicid.operations.planning._tuning import saving, uncertainty

    return f"{1 - saving(ratios):.0%} ± {uncertainty(ratios):.0%}"


def _format_settings(trial: Trial, prefix: str) -> str:
    changed = {key: value for key, value in trial.candidate.overrides.items() if value}
    return " ".join(f"{prefix}{key}={str(value).lower()}" for key, value in changed.items())


def format_video(seconds: VideoTime) -> str:
    shown = {name: value for name, value in asdict(seconds).items() if value or name != "copying"}
    parts = ", ".join(f"{name} {_format_seconds(value)}" for name, value in shown.items())
    return f"{_format_seconds(seconds.total)} ({parts})"


def _format_seconds(seconds: float) -> str:
    return f"{seconds:,.0f} s" if seconds >= 10 else f"{seconds:.2g} s"
