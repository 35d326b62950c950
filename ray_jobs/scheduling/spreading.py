"""Decides how many idle GPUs a group of people who are trained together (a wave) may borrow to speed up one stage.

All functions are pure, so the job (`idle_gpus.py`) and its simulation (`benchmarks/simulated_run.py`) share them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from magicid.operations.planning._pools import CLIPS_PER_BLOCK
from magicid.recipe import Recipe
from magicid.runs import ledger
from magicid.schema import STATIC_CLIP, Clip
from ray_jobs.scheduling.waves import is_training


def max_gpus_for_wave(recipe: Recipe, gpus: float, wave: int, records: Iterable[ledger.Record]) -> int:
    """Return the most GPUs over which a wave may spread: its people's equal share, or 0 if that is under two each.

    Args:
        gpus: the GPUs that the cluster has now, busy or not.
        wave: the number of the wave's people who take part in the stage.
        records: all ledger records. Every person who is waiting or in training has a share.
    """
    people = sum(record.state == ledger.WAITING or is_training(record) for record in records)
    gpus_per_person = int(gpus / max(1, wave, people))
    return gpus_per_person * wave if recipe.fleet.spread and gpus_per_person > 1 else 0


def max_generators(recipe: Recipe, clips: int) -> int:
    """Return the most GPUs that can generate this many clips at once."""
    pool = recipe.resources.generator
    return min(clips, pool.max_size or clips) if pool.gpus else 0


def kept_for_clips(recipe: Recipe, clips: Sequence[Clip]) -> int:
    """Return how many GPUs must remain for these clips if the next stage's trainers load their model meanwhile.

    Encoding a photo is much quicker than loading a model, so photos need no GPU each.
    """
    photos = sum(clip.kind == STATIC_CLIP for clip in clips)
    return max_generators(recipe, len(clips) - photos + math.ceil(photos / CLIPS_PER_BLOCK))


def generators_ahead(recipe: Recipe, clips: int, spare_gpus: int) -> int:
    """Return how many spare GPUs generate a later stage's clips during a training, or 0 if there are too few.

    Each takes one block, so that few processes load the model, and the clips are ready when the training ends.
    """
    blocks = math.ceil(clips / CLIPS_PER_BLOCK)
    return blocks if blocks <= min(spare_gpus, max_generators(recipe, clips)) else 0
