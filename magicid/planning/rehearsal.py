"""Benchmarks a GPU by running each stage once at full size with random weights, before any model is downloaded.

Such a benchmark is called a rehearsal. It has four parts:

    transformer   one forward pass over a clip (sampling a clip takes 50 or more)
    vae           encoding and decoding one clip
    sft           one SFT step
    hpo           one HPO step on a new preference pair, including the reference model's forward passes

Each part runs in its own process (`rehearsal_parts`), so that running out of memory ends only that part. A rehearsal
needs torch, diffusers and peft, but no Ray, DeepSpeed, weights or network.
"""

from __future__ import annotations

import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from typing import Any

from magicid.planning import plan
from magicid.planning.costs import Costs
from magicid.planning.rehearsal_rows import Row, keep, prepare, read
from magicid.planning.sizes import sizes
from magicid.recipe import Recipe

__all__ = ["PARTS", "Row", "hours_of_a_person", "keep", "prepare", "read", "rehearse"]

PARTS = ("transformer", "vae", "sft", "hpo")
_BUSY = {"transformer": plan.CLIPS, "sft": plan.SFT, "hpo": plan.HPO}  # part -> the stages that run at its speed


def rehearse(part: str, recipe: Recipe) -> Row:
    """Benchmark one part ("transformer", "vae", "sft" or "hpo") in a new process, and return its measurements.

    Running out of memory raises no error; it is reported in the result's `problem` field.
    """
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        try:
            return pool.submit(_measure, part, recipe.model_dump(mode="json")).result()
        except BrokenProcessPool:  # Linux kills a process that exhausts the host's memory
            why = "its process was ended from outside, most likely for want of memory"
            return Row(part, (recipe.name, recipe.content_sha256), "", problem=why)


def _measure(part: str, recipe: dict[str, Any]) -> Row:
    os.environ.setdefault("KINETO_LOG_LEVEL", "99")  # silence the profiler's warning that there is no GPU
    from magicid.planning.rehearsal_parts import measure  # imports torch, so only in the new process

    return measure(part, Recipe.model_validate(recipe))


def hours_of_a_person(recipe: Recipe, rows: list[Row]) -> float | None:
    """Estimate the hours to train and evaluate one person, from the latest speeds in `rows` for this recipe.

    Returns None unless the transformer, SFT and HPO have all been measured.
    """
    speeds = {
        _BUSY[row.part]: row.tflops * 1e12
        for row in rows
        if row.part in _BUSY and row.tflops and row.recipe[1] == recipe.content_sha256
    }
    if len(speeds) < len(_BUSY):
        return None
    stages = plan.stages(recipe, Costs(recipe, sizes(recipe)))
    return sum(stage.hours(speeds[stage.busy]) for stage in stages if stage.per != plan.CLASS_WORD)
