"""Turns a GPU's out-of-memory error into one that names the stage and the settings that help."""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Literal

from magicid.errors import GpuMemoryError, RecipeError
from magicid.recipe import Recipe
from magicid.recipe.cluster import gpus_key

Stage = Literal["generation", "decoding", "video encoding", "text encoding", "training", "steering", "evaluation"]

# An allocation that CUDA or one of its libraries makes itself fails with a plain RuntimeError.
_LIBRARY_ERROR = re.compile(r"CUDA (driver )?error: out of memory|_STATUS_ALLOC_FAILED|DEVICE_ALLOCATION_FAILED")
_TEXT_ENCODER = ("memory.offload_text_encoder", True)
_ACTIVATIONS = ("memory.offload_activations", True)
_WHOLE_GPU = ("resources.generator.gpus", 1)
_TILES = ("backbone.tile_vae", True)
_FLOAT8 = ("backbone.storage_dtype", "float8")
_SETTINGS: dict[str, tuple[tuple[str, object], ...]] = {  # lossless settings first
    "generation": (_TEXT_ENCODER, _WHOLE_GPU, _FLOAT8),
    "decoding": (_TEXT_ENCODER, _WHOLE_GPU, _TILES, _FLOAT8),
    "video encoding": (_TEXT_ENCODER, _WHOLE_GPU, _TILES, _FLOAT8),
    "text encoding": (_TEXT_ENCODER, _WHOLE_GPU, _FLOAT8),
    "training": (_ACTIVATIONS, ("trainer.gradient_checkpointing", True), _FLOAT8),
    "steering": (_ACTIVATIONS, _TEXT_ENCODER, ("sampling.steering", 0)),
    "evaluation": (("resources.motion.gpus", 1),),
}


@contextmanager
def explained(stage: Stage | str, recipe: Recipe) -> Iterator[None]:
    """Convert `torch.OutOfMemoryError` into `GpuMemoryError`, and free the tensors of the failed attempt.

    `stage` is a `Stage` or the name of a reward.

    Raises:
        GpuMemoryError: the code in the block ran out of GPU memory.
    """
    try:
        yield
    except Exception as error:
        original = _out_of_memory_cause(error)
        if original is None:
            raise
        for raised in (error, original):
            traceback.clear_frames(raised.__traceback__)  # their local variables hold the tensors
        detail = ". ".join(str(original).partition("\n")[0].split(". ")[:2]).rstrip(".")
        raise _error(stage, detail, recipe) from None


def helpful_settings(stage: Stage | str) -> tuple[tuple[str, object], ...]:
    """Return the recipe keys and values that give a stage or a reward more GPU memory, with the lossless ones first."""
    return _SETTINGS.get(stage, ((gpus_key(stage), 1),))


def _error(stage: str, detail: str, recipe: Recipe) -> GpuMemoryError:
    error = GpuMemoryError(f"the GPU ran out of memory during {stage} ({detail})", _advice(stage, recipe))
    error.stage = stage
    return error


def _out_of_memory_cause(error: BaseException | None) -> BaseException | None:
    """Return the out-of-memory error in an exception's chain of causes, or None if there is none."""
    torch = sys.modules.get("torch")  # a process without torch cannot raise its errors
    while torch is not None and error is not None:
        if isinstance(error, torch.OutOfMemoryError):
            return error
        if isinstance(error, RuntimeError) and _LIBRARY_ERROR.search(str(error)):
            return error
        error = error.__cause__
    return None


def _advice(stage: str, recipe: Recipe) -> str:
    """Return advice for an out-of-memory error, which suggests the first helpful setting that is not yet enabled."""
    otherwise = "check that no other process uses the GPU, or use a larger one; finished work is kept"
    for key, value in helpful_settings(stage):
        with suppress(RecipeError):  # the setting conflicts with another one
            if (changed := recipe.with_overrides({key: value})) != recipe:
                where = " in a new run directory, because it changes results" if changed.changes(recipe) else ""
                return f"set --{key}={str(value).lower()}{where}; otherwise {otherwise}"
    return otherwise
