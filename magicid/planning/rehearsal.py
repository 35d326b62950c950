"""Benchmarks a GPU by running each stage once at full size with random weights, before any model is downloaded.

Such a benchmark is called a rehearsal. It has five parts:

    transformer   one forward pass over a clip (sampling a clip takes 50 or more)
    vae           encoding and decoding one clip
    sft           one SFT step
    hpo           one HPO step on a new preference pair, including the reference model's forward passes
    mp4           encoding one clip as MP4, on the CPU

Each part runs in its own process (`rehearsal_parts`), so that running out of memory ends only that part. A rehearsal
needs torch, diffusers and peft, but no Ray, DeepSpeed, weights or network. Only the last part needs PyAV and OpenCV.
"""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Collection
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import replace
from importlib.util import find_spec

from magicid.machine import local_gpus
from magicid.planning import fitting, plan
from magicid.planning.costs import Costs
from magicid.planning.detection import planned_gib
from magicid.planning.rehearsal_rows import Row, keep, prepare, read
from magicid.planning.sizes import sizes
from magicid.planning.video_time import TEXT_S, VideoTime, rating_seconds
from magicid.recipe import Quality, Recipe

__all__ = [
    "PARTS",
    "Row",
    "fit_to_local_gpu",
    "hours_of_a_person",
    "keep",
    "prepare",
    "read",
    "rehearse",
    "runnable_parts",
    "served_videos",
]

PARTS = ("transformer", "vae", "sft", "hpo", "mp4")
_BUSY = {"transformer": plan.CLIPS, "sft": plan.SFT, "hpo": plan.HPO}  # part -> the stages that run at its speed


def runnable_parts() -> tuple[str, ...]:
    """Return the `PARTS` whose packages are installed."""
    return tuple(part for part in PARTS if part != "mp4" or (find_spec("av") and find_spec("cv2")))


def fit_to_local_gpu(recipe: Recipe, explicit: Collection[str] = ()) -> fitting.Fit | None:
    """Return the memory-saving settings that a job would choose here, or None if the GPU's memory is unknown.

    A recipe that does not fit gets those that need the least memory.
    """
    gpu_gib = planned_gib(recipe, local_gpus())
    return fitting.fit(recipe, sizes(recipe), gpu_gib, explicit=explicit) if gpu_gib else None


def rehearse(part: str, recipe: Recipe) -> Row:
    """Benchmark one of the `PARTS` in a new process, and return its measurements.

    Running out of memory raises no error; it is reported in the result's `problem` field.
    """
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        try:
            return pool.submit(_measure, part, recipe).result()
        except BrokenProcessPool:  # Linux kills a process that exhausts the host's memory
            why = "its process was ended from outside, most likely for want of memory"
            return Row(part, (recipe.name, recipe.content_sha256), "", problem=why)


def _measure(part: str, recipe: Recipe) -> Row:
    os.environ.setdefault("KINETO_LOG_LEVEL", "99")  # silence the profiler's warning that there is no GPU
    from magicid.planning.rehearsal_parts import measure  # imports torch, so only in the new process

    return measure(part, recipe)


def hours_of_a_person(recipe: Recipe, rows: list[Row]) -> float | None:
    """Estimate the hours to train and evaluate one person, from the latest speeds in `rows` for this recipe.

    Returns None unless the transformer, SFT and HPO have all been measured. For the VAE and the MP4 encoder, the
    plan's assumptions stand in until they are measured.
    """
    latest, costs = _latest(recipe, rows), Costs(recipe, sizes(recipe))
    speeds = {busy: latest[part].tflops * 1e12 for part, busy in _BUSY.items() if part in latest}
    if len(speeds) < len(_BUSY):
        return None
    vae_speed, mp4_s = _vae_and_mp4(costs, latest)
    stages = [
        replace(stage, vae_speed=vae_speed / speeds[stage.busy], mp4_s=mp4_s if stage.mp4_s else 0.0)
        for stage in plan.stages(recipe, costs)
    ]
    return sum(stage.hours(speeds[stage.busy]) for stage in stages if stage.per != plan.CLASS_WORD)


def served_videos(recipe: Recipe, rows: list[Row]) -> dict[Quality, VideoTime]:
    """Estimate one served video of each quality on the measured device; empty until the transformer is measured."""
    latest, costs = _latest(recipe, rows), Costs(recipe, sizes(recipe))
    if "transformer" not in latest:
        return {}
    vae_speed, mp4_s = _vae_and_mp4(costs, latest)
    return {
        quality: VideoTime(
            TEXT_S,
            recipe.passes(quality) * latest["transformer"].seconds,
            costs.decoding() / vae_speed,
            mp4_s,
            rating_seconds(recipe),
        )
        for quality in plan.qualities(recipe)
    }


def _latest(recipe: Recipe, rows: list[Row]) -> dict[str, Row]:
    """Return the last measurement of each part for this recipe."""
    measured = (row for row in rows if (row.seconds if row.part == "mp4" else row.tflops))
    return {row.part: row for row in measured if row.recipe[1] == recipe.content_sha256}


def _vae_and_mp4(costs: Costs, latest: dict[str, Row]) -> tuple[float, float]:
    """Return the VAE's FLOPs per second, as the plan counts them, and the seconds of one MP4."""
    vae_speed = costs.vae_speed() * latest["transformer"].tflops * 1e12
    if (vae := latest.get("vae")) and vae.seconds and (flops := costs.encoding() + costs.decoding()):
        vae_speed = flops / vae.seconds
    return vae_speed, latest["mp4"].seconds if "mp4" in latest else costs.mp4_seconds()
