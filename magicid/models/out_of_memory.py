"""Turns a GPU's out-of-memory error into one that names the stage and the settings that help."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Literal

from magicid.errors import GpuMemoryError, RecipeError
from magicid.models._streaming_keys import STREAM_FOR_GENERATION, STREAM_FOR_SFT, STREAM_FOR_TRAINING, overrides_for
from magicid.recipe import Recipe
from magicid.recipe.cluster import gpus_key
from magicid.utils._memory_errors import find_out_of_memory_cause

Stage = Literal["generation", "decoding", "video encoding", "text encoding", "training", "steering", "evaluation"]

TRAINING_GIB = "memory.training_gib"
_KEEPING_ACTIVATIONS = "training with kept activations"
_SFT_WITH_OWN_SHARE = "SFT"
_TEXT_ENCODER = ("memory.offload_text_encoder", True)
_ACTIVATIONS = ("memory.offload_activations", True)
_WHOLE_GPU = ("resources.generator.gpus", 1)
_STREAM = (STREAM_FOR_GENERATION, 1)
_TILES = ("backbone.tile_vae", True)
_FLOAT8 = ("backbone.storage_dtype", "float8")
_SETTINGS: dict[str, tuple[tuple[str, object], ...]] = {  # lossless settings first
    "generation": (_TEXT_ENCODER, _WHOLE_GPU, _STREAM, _FLOAT8),
    "decoding": (_TEXT_ENCODER, _WHOLE_GPU, _STREAM, _TILES, _FLOAT8),
    "video encoding": (_TEXT_ENCODER, _WHOLE_GPU, _STREAM, _TILES, _FLOAT8),
    "text encoding": (_TEXT_ENCODER, _WHOLE_GPU, _STREAM, _FLOAT8),
    "training": (_ACTIVATIONS, ("trainer.gradient_checkpointing", True), (STREAM_FOR_TRAINING, 1), _FLOAT8),
    _KEEPING_ACTIVATIONS: ((TRAINING_GIB, 0), _ACTIVATIONS),
    _SFT_WITH_OWN_SHARE: (_ACTIVATIONS, (STREAM_FOR_SFT, 1)),
    "steering": (_ACTIVATIONS, _TEXT_ENCODER, _STREAM, ("sampling.steering", 0)),
    "evaluation": (("resources.motion.gpus", 1),),
}


@contextmanager
def explain_out_of_memory(stage: Stage | str, recipe: Recipe) -> Iterator[None]:
    """Convert a library's out-of-memory error into `GpuMemoryError`, and free the tensors of the failed attempt.

    `stage` is a `Stage` or the name of a reward.

    Raises:
        GpuMemoryError: the code in the block ran out of GPU memory.
    """
    try:
        yield
    except Exception as error:
        original = find_out_of_memory_cause(error)
        if original is None or isinstance(original, GpuMemoryError):
            raise
        for raised in (error, original):
            traceback.clear_frames(raised.__traceback__)  # their local variables hold the tensors
        detail = ". ".join(str(original).partition("\n")[0].split(". ")[:2]).rstrip(".")
        raise _error(stage, detail, recipe) from None


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error, or one of its causes, means that the GPU lacks memory.

    Call this while handling the error, because some messages count only if the GPU is still nearly full.
    """
    return find_out_of_memory_cause(error) is not None


def training_stage(stage: str, recipe: Recipe) -> str:
    """Return the stage for `explain_out_of_memory` and `helpful_settings` of an "sft" or "hpo" training."""
    if recipe.memory.training_gib:
        return _KEEPING_ACTIVATIONS
    return _SFT_WITH_OWN_SHARE if stage == "sft" and recipe.memory.stream_for_sft is not None else "training"


def helpful_settings(stage: Stage | str) -> tuple[tuple[str, object], ...]:
    """Return the recipe keys and values that give a stage or a reward more GPU memory, with the lossless ones first."""
    return _SETTINGS.get(stage, ((gpus_key(stage), 1),))


def _error(stage: str, detail: str, recipe: Recipe) -> GpuMemoryError:
    error = GpuMemoryError(f"the GPU ran out of memory during {stage} ({detail})", _advice(stage, recipe))
    error.stage = stage
    return error


def _advice(stage: str, recipe: Recipe) -> str:
    """Return advice for an out-of-memory error, which suggests the first helpful setting that is not yet enabled."""
    otherwise = "check that no other process uses the GPU, or use a larger one; finished work is kept"
    for key, value in helpful_settings(stage):
        overrides = overrides_for(key, value, recipe)
        with suppress(RecipeError):  # the setting conflicts with another one
            if (changed := recipe.with_overrides(overrides)) != recipe:
                where = " in a new run directory, because it changes results" if changed.changes(recipe) else ""
                options = " ".join(f"--{name}={str(setting).lower()}" for name, setting in overrides.items())
                return f"set {options}{where}; otherwise {otherwise}"
    return otherwise
