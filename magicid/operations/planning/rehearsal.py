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
from importlib.util import find_spec

from magicid.operations.planning import _fitting, cards, plan
from magicid.operations.planning._machine import Machine
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.detection import planned_gib
from magicid.operations.planning.measurements import (
    TIMED_PARTS,
    has_measurement,
    latest_rows,
    measured_stages,
    served_videos,
    with_measurements,
)
from magicid.operations.planning.rehearsal_rows import Row, keep, prepare, read
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Recipe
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
    "rehearse_parts",
    "runnable_parts",
    "served_videos",
    "with_measurements",
]

PARTS = ("transformer", "vae", "sft", "hpo", "mp4", "copy")


def runnable_parts() -> tuple[str, ...]:
    """Return the `PARTS` whose packages are installed."""
    return tuple(part for part in PARTS if part != "mp4" or (find_spec("av") and find_spec("cv2")))


def fit_to_local_gpu(recipe: Recipe, explicit: Collection[str] = ()) -> _fitting.Fit | None:
    """Return the memory-saving settings that a job would choose here, or None if the GPU's memory is unknown.

    A recipe that does not fit gets those that need the least memory.
    """
    machine = Machine.local()
    return machine.fit(recipe, explicit) if machine.gpu_gib(recipe) else None


def rehearse_parts(parts: Sequence[str], recipe: Recipe) -> Iterator[Row]:
    """Benchmark some of the `PARTS` in turn in a subprocess, and yield one row for each.

    On a GPU, parts share a process until one has a problem, which saves their imports. On a CPU, a process's peak
    memory would include earlier parts. Running out of memory raises no error, and is reported as a row's `problem`.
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
    latest = latest_rows(recipe, rows)
    costs = Costs(recipe, sizes(recipe))
    if not set(TIMED_PARTS.values()) <= latest.keys():
        return None
    speed = latest["transformer"].uncompiled_tflops * 1e12
    stages = measured_stages(plan.stages(recipe, costs), costs, latest, speed)
    return sum(stage.hours(speed) for stage in stages if stage.per != plan.CLASS_WORD)


def measured_card(recipe: Recipe, rows: list[Row]) -> cards.Card | None:
    """Return the GPU on which a recipe of this name was last rehearsed, or None if there is none.

    A model that `cards` does not list must be in this machine. Its measured speed on clips stands in for its peak.
    """
    local = {gpu.name: gpu for gpu in local_gpus()}
    for row in reversed(rows):
        if row.recipe[0] == recipe.name and has_measurement(row):
            if card := cards.match_device_name(row.device):
                return card
            if row.part == "transformer" and row.device in local and (gib := planned_gib(recipe, [local[row.device]])):
                return cards.Card(row.device, row.uncompiled_tflops, gib)
    return None
