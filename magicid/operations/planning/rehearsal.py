"""Benchmarks a GPU by running each stage once at full size with random weights, before any model is downloaded.

Such a benchmark is called a rehearsal. It has six parts:

    transformer   one forward pass over a clip (sampling a clip takes 50 or more)
    vae           encoding and decoding one clip
    sft           one SFT step
    hpo           one HPO step on a new preference pair, including the reference model's forward passes
    mp4           encoding one clip as MP4, on the CPU
    copy          copying matrices from host memory to the GPU, as streamed weights do

The parts run in another process (`_rehearsal_parts`), so that running out of memory ends only one part. A rehearsal
needs torch, diffusers and peft, but no Ray, DeepSpeed or weights. Only the MP4 part needs PyAV and OpenCV. The HPO
step uses the recipe's face recogniser if that is available.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import replace
from importlib.util import find_spec

from magicid.operations.planning import _fitting, cards, plan
from magicid.operations.planning._host_time import HostWork
from magicid.operations.planning._machine import Machine, card_of_device
from magicid.operations.planning._streaming_time import COPY_GB_S, slowdown, video_copy_seconds
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.detection import planned_gib
from magicid.operations.planning.rehearsal_rows import Row, keep, prepare, read
from magicid.operations.planning.sizes import sizes
from magicid.operations.planning.video_time import TEXT_S, VideoTime, rating_seconds
from magicid.recipe import Quality, Recipe
from magicid.utils.machine import local_gpus

__all__ = [
    "PARTS",
    "Row",
    "fit_to_local_gpu",
    "hours_of_a_person",
    "keep",
    "measured_card",
    "prepare",
    "read",
    "rehearse",
    "rehearse_parts",
    "runnable_parts",
    "served_videos",
    "with_measurements",
]

PARTS = ("transformer", "vae", "sft", "hpo", "mp4", "copy")
_LEAST_COMPUTING = 0.05  # of a part's time; its copies may have been quicker than those that were timed alone
_BUSY = {"transformer": plan.CLIPS, "sft": plan.SFT, "hpo": plan.HPO}  # part -> the stages that run at its speed


def runnable_parts() -> tuple[str, ...]:
    """Return the `PARTS` whose packages are installed."""
    return tuple(part for part in PARTS if part != "mp4" or (find_spec("av") and find_spec("cv2")))


def fit_to_local_gpu(recipe: Recipe, explicit: Collection[str] = ()) -> _fitting.Fit | None:
    """Return the memory-saving settings that a job would choose here, or None if the GPU's memory is unknown.

    A recipe that does not fit gets those that need the least memory.
    """
    machine = Machine.local()
    return machine.fit(recipe, explicit) if machine.gpu_gib(recipe) else None


def rehearse(part: str, recipe: Recipe) -> Row:
    """Benchmark one of the `PARTS` in a new process, and return its measurements.

    Running out of memory raises no error; it is reported in the result's `problem` field.
    """
    (row,) = rehearse_parts([part], recipe)
    return row


def rehearse_parts(parts: Sequence[str], recipe: Recipe) -> Iterator[Row]:
    """Benchmark parts in turn as `rehearse` does. On a GPU, they share a process until one of them has a problem.

    That saves the imports and the compiler's start. On a CPU, a process's peak memory would include earlier parts.
    """
    is_shared = bool(local_gpus())
    remaining = list(parts)
    while remaining:
        with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
            while remaining:
                row = _measure_in(pool, remaining.pop(0), recipe)
                yield row
                if row.problem or not is_shared:
                    break


def _measure_in(pool: ProcessPoolExecutor, part: str, recipe: Recipe) -> Row:
    try:
        return pool.submit(_measure, part, recipe._for_stage(part)).result()
    except BrokenProcessPool:  # Linux kills a process that exhausts the host's memory
        why = "its process was ended from outside, most likely for want of memory"
        return Row(part, (recipe.name, recipe.content_sha256), "", problem=why)


def _measure(part: str, recipe: Recipe) -> Row:
    from magicid.operations.planning._rehearsal_parts import measure  # imports torch, so only in the new process

    return measure(part, recipe)


def hours_of_a_person(recipe: Recipe, rows: list[Row]) -> float | None:
    """Estimate one person's hours without loading and scoring, from the latest speeds in `rows` for this recipe.

    Returns None unless the transformer, SFT and HPO have all been measured. For the VAE and the MP4 encoder, the
    plan's assumptions stand in until they are measured.
    """
    latest = _latest(recipe, rows)
    costs = Costs(recipe, sizes(recipe))
    if not _BUSY.keys() <= latest.keys():
        return None
    speed = latest["transformer"].tflops * 1e12
    stages = _measured_stages(plan.stages(recipe, costs), costs, latest, speed)
    return sum(stage.hours(speed) for stage in stages if stage.per != plan.CLASS_WORD)


def measured_card(recipe: Recipe, rows: list[Row]) -> cards.Card | None:
    """Return the GPU on which a recipe of this name was last rehearsed, or None if there is none.

    A model that `cards` does not list must be in this machine. Its measured speed on clips stands in for its peak.
    """
    local = {gpu.name: gpu for gpu in local_gpus()}
    for row in reversed(rows):
        if row.recipe[0] == recipe.name and _is_measured(row):
            if card := cards.match_device_name(row.device):
                return card
            if row.part == "transformer" and row.device in local and (gib := planned_gib(recipe, [local[row.device]])):
                return cards.Card(row.device, row.tflops, gib)
    return None


def with_measurements(planned: plan.Plan, rows: list[Row]) -> plan.Plan:
    """Replace a plan's assumed speeds with those that were measured for the same settings on the same GPU model."""

    def applies(row: Row) -> bool:
        return row.part == "mp4" or card_of_device(row.device).title == planned.card.title

    recipe = planned._job.recipe
    rows = list(filter(applies, rows))
    latest = _latest(recipe, rows)
    if latest.keys() <= {"mp4"}:  # It says nothing about this GPU.
        return planned
    if "transformer" in latest:
        planned = replace(planned, share=latest["transformer"].tflops / planned.card.tflops)
    stages = _measured_stages(planned.stages, Costs(recipe, sizes(recipe)), latest, planned.speed)
    gb_s = _copy_gb_s(latest)
    job, endpoint = (
        fit and replace(fit, slowdown=slowdown(fit.recipe, sizes(recipe), trains=fit.replica is None, gb_s=gb_s))
        for fit in (planned.job, planned.endpoint)
    )
    planned = replace(planned, job=job, endpoint=endpoint, copy_gb_s=gb_s)
    return replace(planned, stages=stages, measured=tuple(latest), measured_videos=served_videos(recipe, rows))


def _measured_stages(stages: list[plan.Stage], costs: Costs, latest: dict[str, Row], speed: float) -> list[plan.Stage]:
    """Return the stages with their measured speeds, as fractions of `speed`, which is that of sampling a clip."""
    factors = {busy: latest[part].tflops * 1e12 / speed for part, busy in _BUSY.items() if part in latest}
    vae_speed, mp4_s = _vae_and_mp4(costs, latest, speed)
    has_timed_single_frames = "sft" in latest and costs.recipe.sft.trained_frames == 1

    def within_measurement(stage: plan.Stage, work: HostWork) -> HostWork:
        """Limit the host's assumed seconds to the passes' measured time, which includes the real host's work."""
        if stage.busy not in factors or (work.is_single_frame and not has_timed_single_frames):
            return work
        measured_s = work.share * stage.flops / (factors[stage.busy] * speed)
        return replace(work, seconds=min(work.seconds, measured_s))

    return [
        replace(
            stage,
            speed_factor=factors.get(stage.busy, 1.0),
            single_frame_flops=0.0 if has_timed_single_frames else stage.single_frame_flops,
            host_work=tuple(within_measurement(stage, work) for work in stage.host_work),
            vae_speed=vae_speed / speed,
            mp4_s=stage.mp4_s * mp4_s / costs.mp4_seconds(),
            copy_s=stage.copy_s * COPY_GB_S / _copy_gb_s(latest),
        )
        for stage in stages
    ]


def served_videos(recipe: Recipe, rows: list[Row]) -> dict[Quality, VideoTime]:
    """Estimate one served video of each quality on the measured device; empty until the transformer is measured."""
    latest = _latest(recipe, rows)
    costs = Costs(recipe, sizes(recipe))
    if "transformer" not in latest:
        return {}
    vae_speed, mp4_s = _vae_and_mp4(costs, latest, latest["transformer"].tflops * 1e12)
    return {
        quality: VideoTime(
            TEXT_S,
            recipe.passes(quality) * latest["transformer"].seconds,
            costs.decoding() / vae_speed,
            mp4_s,
            rating_seconds(recipe),
            video_copy_seconds(recipe, costs.sizes, quality, _copy_gb_s(latest)),
        )
        for quality in plan.qualities(recipe)
    }


def _latest(recipe: Recipe, rows: list[Row]) -> dict[str, Row]:
    """Return the last measurement of each part for this recipe, without the time that streamed weights took."""
    measured = (row for row in rows if _is_measured(row))
    # The speed of copies belongs to the machine, and holds for every recipe.
    latest = {row.part: row for row in measured if row.recipe[1] == recipe.content_sha256 or row.part == "copy"}
    return {part: _without_copies(row, _copy_gb_s(latest)) for part, row in latest.items()}


def _is_measured(row: Row) -> bool:
    return bool(row.seconds if row.part in ("mp4", "copy") else row.tflops)


def _copy_gb_s(latest: dict[str, Row]) -> float:
    return latest["copy"].copied_gb / latest["copy"].seconds if "copy" in latest else COPY_GB_S


def _without_copies(row: Row, gb_s: float) -> Row:
    """Subtract the copies from a part's time, because a plan adds those of its own memory settings."""
    if row.part == "copy" or not row.copied_gb:
        return row
    computing = max(_LEAST_COMPUTING, 1 - row.copied_gb / gb_s / row.seconds)
    return replace(row, seconds=computing * row.seconds, tflops=row.tflops / computing)


def _vae_and_mp4(costs: Costs, latest: dict[str, Row], speed: float) -> tuple[float, float]:
    """Return the VAE's FLOPs per second, as the plan counts them, and the seconds of one MP4."""
    vae_speed = costs.vae_speed() * speed
    if (vae := latest.get("vae")) and vae.seconds and (flops := costs.encoding() + costs.decoding()):
        vae_speed = flops / vae.seconds
    return vae_speed, latest["mp4"].seconds if "mp4" in latest else costs.mp4_seconds()
