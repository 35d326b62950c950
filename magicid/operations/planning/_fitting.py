"""Chooses the memory-saving settings with which a recipe fits on a GPU.

Streamed weights stay in host memory, and are copied to the GPU while their layer runs. A lossy setting changes results,
and a lossless one does not.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial, reduce
from typing import Any

from magicid import recipe as recipes
from magicid.errors import GpuMemoryError, RecipeError
from magicid.models._streaming_keys import STREAM_FOR_GENERATION, STREAM_FOR_SFT, STREAM_FOR_TRAINING
from magicid.operations.planning import _memory
from magicid.operations.planning._fit import (
    CACHE_BYTES,
    CHECKPOINTING,
    FLOAT8,
    GENERATOR,
    HEADROOM_GIB,
    LOSSLESS,
    LOSSY,
    MOTION,
    REPLICA,
    SEMANTICS,
    STREAMING,
    TRAINER,
    Fit,
    estimate_needs,
    format_options,
    generating_need,
    requested_shares,
    streamed_share,
    with_quick_settings,
    with_settings,
)
from magicid.operations.planning._memory import MemoryNeed, Replica
from magicid.operations.planning.sizes import Sizes, published_sizes
from magicid.recipe import Recipe

__all__ = [
    "CACHE_BYTES",
    "GENERATOR",
    "HEADROOM_GIB",
    "LOSSLESS",
    "LOSSY",
    "MOTION",
    "REPLICA",
    "SEMANTICS",
    "TRAINER",
    "Fit",
    "fit",
    "fit_job_and_endpoint",
    "most_frames",
    "rejection",
    "require_fit",
]

_SLOWER = {"backbone.compile": False, CHECKPOINTING: True}  # the values to which the speed settings give way


class HostMemoryError(GpuMemoryError):
    """A recipe fits the GPU only if it streams or offloads more than the host memory holds."""


def fit(
    recipe: Recipe, sizes: Sizes, gpu_gib: float, *, explicit: Collection[str] = (), replica: Replica | None = None
) -> Fit:
    """Choose the memory-saving settings with which every process fits on one GPU. This is a pure function.

    The quick lossless settings are enabled until `HEADROOM_GIB` stay free. Only if the recipe then does not fit, VAE
    tiles, streamed weights and float8 are tried, in this order. Streaming and offloading do not fit if they exceed
    `memory.host_gib`. For a job, the fraction of a GPU that each process requests is then raised to match its memory,
    so that Ray never places too many processes on one GPU. A trainer keeps activations in the memory that is left.

    `backbone.compile` and `trainer.gradient_checkpointing = false` only save time. Even if they are explicit, they give
    way where the recipe would otherwise not fit, or would need a further setting that changes results.

    Args:
        gpu_gib: usable memory of one GPU.
        explicit: dotted keys that must keep their values. A `memory` setting that is not None is always kept.
        replica: fit a serving replica with these settings instead of a job.

    Returns:
        The chosen settings. No error is raised if the recipe does not fit: check `Fit.fits`, or use `require_fit`.
    """
    slower = {key: value for key, value in _SLOWER.items() if bool(recipe_value(recipe, key)) != value}
    least = recipe if replica else recipe._with_memory(training_gib=0.0)
    unchanged = Fit(least, gpu_gib, estimate_needs(least, sizes, replica), {}, replica)
    kept = {*explicit, *_keys_already_set(recipe)}
    candidates = [_first_fit(with_settings(unchanged, subset, sizes), sizes, kept) for subset in _subsets(slower)]
    found = min(candidates, key=_harm)
    if replica or not found.fits:
        return found
    limit_gib = recipe.memory.training_gib
    if limit_gib is None and recipe.memory.offload_activations:  # Explicit offloading asks for the smallest footprint.
        limit_gib = 0.0
    return _with_shares(_with_kept_activations(found, sizes, limit_gib), kept)


def fit_job_and_endpoint(
    recipe: Recipe, sizes: Sizes, gpu_gib: float, explicit: Collection[str] = ()
) -> tuple[Fit, Fit]:
    """Choose the memory-saving settings for training and for serving, and return them as (job, endpoint).

    The endpoint is fitted with default replica settings. It inherits those of the job's settings that change results,
    because the job stores them in the run's recipe.
    """
    job = fit(recipe, sizes, gpu_gib, explicit=explicit)
    return job, fit_after(job, recipe, sizes, gpu_gib, explicit, Replica())


def fit_after(
    job: Fit, recipe: Recipe, sizes: Sizes, gpu_gib: float, explicit: Collection[str], replica: Replica
) -> Fit:
    inherited = job.lossy if job.fits else {}
    found = fit(recipe.with_overrides(inherited), sizes, gpu_gib, explicit=explicit, replica=replica)
    return replace(found, chosen={**found.chosen, **inherited})


def require_fit(
    recipe: Recipe, sizes: Sizes, gpu_gib: float, *, explicit: Collection[str] = (), replica: Replica | None = None
) -> Fit:
    """Choose the memory-saving settings for a GPU as `fit` does, but raise an error if the GPU is too small.

    A serving replica only needs enough memory for one video, because it splits a batch that runs out of memory.
    Settings that change results are never enabled just to allow a larger batch, or a video that is longer than the
    recipe's. Streaming is enabled for a longer video, but not just for a larger batch.

    Raises:
        GpuMemoryError: names the process that does not fit, and a setting or a shipped recipe that would.
    """
    if replica is None:
        return _accepted(fit(recipe, sizes, gpu_gib, explicit=explicit), sizes)
    single = replace(replica, max_batch=1, max_frames=0)
    found = _accepted(fit(recipe, sizes, gpu_gib, explicit=explicit, replica=single), sizes)
    if replica == single:
        return found
    recipe = recipe.with_overrides(found.lossy)
    longest = _fit_losslessly(recipe, sizes, gpu_gib, explicit, replace(replica, max_batch=1))
    if not longest.fits:
        raise _length_rejection(longest, sizes, explicit, replica)
    streams = STREAM_FOR_GENERATION in longest.chosen
    batched = _fit_losslessly(recipe, sizes, gpu_gib, explicit if streams else {*explicit, *STREAMING}, replica)
    if batched._lacks_host_memory:
        raise _host_rejection(batched)
    return replace(batched, chosen={**batched.chosen, **found.lossy})


def _accepted(found: Fit, sizes: Sizes) -> Fit:
    if not found.fits:
        raise rejection(found, sizes)
    return found


def most_frames(recipe: Recipe, sizes: Sizes, gpu_gib: float, replica: Replica, explicit: Collection[str] = ()) -> int:
    """Return the longest video, up to `replica.max_frames`, that fits without a further setting that changes results.

    The recipe's own length is assumed to fit, and is the lowest result.
    """
    step = sizes.model.frame_step
    longer = range(recipe.sampling.frames + step, replica.max_frames + 1, step)

    def is_too_long(frames: int) -> bool:
        single = replace(replica, max_batch=1, max_frames=frames)
        return not _fit_losslessly(recipe, sizes, gpu_gib, explicit, single).fits

    return recipe.sampling.frames + step * bisect.bisect_left(longer, True, key=is_too_long)


def rejection(found: Fit, sizes: Sizes) -> GpuMemoryError:
    """Build the error for a recipe that does not fit the GPU. It names the largest process and suggests remedies."""
    if found.headroom_gib >= 0:
        return _host_rejection(found)
    name = found._largest_process
    return GpuMemoryError(
        f"recipe {found.recipe.name} does not fit a GPU with {found.gpu_gib:g} GiB: {name} needs an estimated "
        f"{found.peak_gib:.1f} GiB with all permitted memory-saving settings",
        _advice(found, sizes),
    )


def with_more_streaming(recipe: Recipe, overrides: Mapping[str, Any]) -> Fit | None:
    """Estimate a job with these streamed shares, or return None if its model, settings or host memory forbid them."""
    sizes = published_sizes(recipe)
    try:
        found = with_settings(Fit(recipe, math.inf, {}, {}), overrides, sizes)
    except RecipeError:
        return None
    return found if sizes.model.streamable and found.fits else None


def _host_rejection(found: Fit) -> GpuMemoryError:
    lower_batch = "lower max_batch, or " if found.replica and found.replica.max_batch > 1 else ""
    no_steering = "turn steering off, or " if getattr(found.replica, "steers", False) else ""
    action = "streams weights" if any(need.streamed for need in found.needs.values()) else "offloads tensors"
    return HostMemoryError(
        f"recipe {found.recipe.name} {action} on a GPU with {found.gpu_gib:g} GiB, which needs an estimated "
        f"{math.ceil(found._resident_host_gib)} GiB of host memory per GPU, but there are only "
        f"{found.recipe.memory.host_gib:.1f}",
        f"{lower_batch}{no_steering}use a larger GPU or a smaller recipe",
    )


def _length_rejection(found: Fit, sizes: Sizes, explicit: Collection[str], replica: Replica) -> GpuMemoryError:
    """Build the error for a replica that fits the GPU with videos of the recipe's length, but not with `max_frames`."""
    recipe = found._recipe_to_refit
    frames = most_frames(recipe, sizes, found.gpu_gib, replica, explicit)
    options = [f"set max_frames={frames} ({frames / found.recipe.sampling.fps:.1f} s)"]
    if found.headroom_gib < 0:
        error_class = GpuMemoryError
        options.append(f"use a GPU with {math.ceil(found.peak_gib)} GiB or more")
    else:
        error_class = HostMemoryError
        options.append(f"provide {math.ceil(found._resident_host_gib)} GiB of host memory per GPU")
    if (unrestricted := fit(recipe, sizes, found.gpu_gib, explicit=explicit, replica=found.replica)).fits:
        options.append(f"set {format_options(unrestricted.lossy)} in the endpoint's recipe, which changes all videos")
    return error_class(
        f"max_frames={replica.max_frames} does not fit a GPU with {found.gpu_gib:g} GiB: {found._largest_process} of "
        f"recipe {found.recipe.name} needs an estimated {found.peak_gib:.1f} GiB for a video of that length",
        ", or ".join(options),
    )


def _fit_losslessly(recipe: Recipe, sizes: Sizes, gpu_gib: float, explicit: Collection[str], replica: Replica) -> Fit:
    return fit(recipe, sizes, gpu_gib, explicit={*explicit, *LOSSY}, replica=replica)


def _subsets(settings: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield every combination of these settings. A setting first appears after all combinations of those before it."""
    for used in itertools.product((False, True), repeat=len(settings)):
        yield dict(itertools.compress(settings.items(), reversed(used)))


def _harm(found: Fit) -> tuple[bool, float, bool, int]:
    """Order fits: first those that fit or come closest, and among them those that change the results least."""
    return not found.fits, max(found.peak_gib, found.gpu_gib), FLOAT8 in found.chosen, len(found.lossy)


def _keys_already_set(recipe: Recipe) -> set[str]:
    """Return the keys of the memory-saving settings that the recipe has decided, and that fitting therefore keeps."""
    decided = {f"memory.{key}" for key in recipe.memory.model_dump(exclude_none=True)}
    return decided | {key for key in LOSSY if recipe_value(recipe, key)}


def _first_fit(start: Fit, sizes: Sizes, kept: set[str]) -> Fit:
    """Try the memory-saving settings in their order, and return the first fit or else the closest attempt."""
    recipe = start.recipe
    quick = dict(LOSSLESS)
    if replica := start.replica:
        quick[CACHE_BYTES] = min(replica.cache_bytes, 2 * replica.max_batch * _memory.adapter_bytes(recipe, sizes))
    quick = {
        key: value
        for key, value in quick.items()
        if key not in kept and with_quick_settings(start, {key: value}, sizes).needs != start.needs
    }
    lossy = {key: value for key, value in LOSSY.items() if key not in kept}

    def with_headroom(required: Mapping[str, Any]) -> Fit:
        validated = with_settings(start, required, sizes)
        tried = []
        for optional in _subsets(quick):  # The last one has all of them.
            candidate = with_quick_settings(validated, optional, sizes)
            tried.append(replace(candidate, chosen={**start.chosen, **optional, **required}))  # the least harmful first
            if candidate.fits and candidate.headroom_gib >= HEADROOM_GIB:
                break
        # If the host cannot hold what the headroom would take, less headroom is better than no fit.
        return next((candidate for candidate in reversed(tried) if candidate.fits), tried[-1])

    def with_streaming(required: Mapping[str, Any]) -> Fit:
        # Every GiB that the quick settings save needs no copying.
        offloading = with_quick_settings(start, quick, sizes)
        return _with_least_streaming(with_settings(offloading, required, sizes), sizes, kept)

    attempts = itertools.product((with_headroom, with_streaming), _subsets(lossy))
    tried: list[Fit] = []
    for choose, required in sorted(attempts, key=lambda attempt: FLOAT8 in attempt[1]):
        with suppress(RecipeError):  # float8 cannot be combined with ZeRO-3 or with streaming
            tried.append(choose(required))
        if tried[-1].fits:
            break
    return min(tried, key=_harm)


def _with_least_streaming(found: Fit, sizes: Sizes, kept: set[str]) -> Fit:
    """Let each stage stream the least share that leaves `HEADROOM_GIB` free, unless the user has set its share."""
    recipe = found.recipe
    replica = found.replica

    def least_share(key: str, need: Callable[[Recipe], MemoryNeed]) -> float:
        def has_headroom(percent: int) -> bool:
            streaming = recipe._with_memory(**{key.removeprefix("memory."): percent / 100})
            return need(streaming).total + HEADROOM_GIB <= found.gpu_gib

        return bisect.bisect_left(range(100), True, key=has_headroom) / 100

    # SFT comes with HPO, because it follows a share that the user has set for training.
    training: dict[str, Callable[[Recipe], MemoryNeed]] = {
        STREAM_FOR_TRAINING: partial(_memory.stage_memory, size=sizes, stage="hpo"),
        STREAM_FOR_SFT: partial(_memory.stage_memory, size=sizes, stage="sft"),
    }
    generation: dict[str, Callable[[Recipe], MemoryNeed]] = {
        STREAM_FOR_GENERATION: lambda streaming: generating_need(streaming, sizes, replica)[1]
    }
    for stages in [generation] if replica else [training, generation]:
        unset = [key for key in stages if key not in kept]
        shares = {key: least_share(key, stages[key]) for key in unset}
        if sizes.model.streamable and any(shares.values()) and unset != [STREAM_FOR_SFT]:
            with suppress(RecipeError):  # ZeRO-3's trainers, for example, stay whole beside streaming generators.
                found = with_settings(found, shares, sizes)
    return found


def _with_kept_activations(found: Fit, sizes: Sizes, limit_gib: float | None) -> Fit:
    """Let the trainer fill its part of the GPU except for `HEADROOM_GIB`, but at most the user's `limit_gib`."""
    available_gib = min(1, found.recipe.resources.worker_gpus) * found.gpu_gib - HEADROOM_GIB
    training_gib = max(0.0, available_gib if limit_gib is None else min(available_gib, limit_gib))
    recipe = found.recipe._with_memory(training_gib=training_gib)
    return replace(found, recipe=recipe, needs={**found.needs, TRAINER: _memory.training_memory(recipe, sizes)})


def _with_shares(found: Fit, kept: set[str]) -> Fit:
    shares = {
        key: max(share, streamed_share(found.needs[name], found.gpu_gib))
        for name, key, share in requested_shares(found.recipe)
        if share and key not in kept
    }
    return replace(found, recipe=found.recipe.with_overrides(shares))


def _advice(found: Fit, sizes: Sizes) -> str:
    options = [f"use a GPU with {math.ceil(found.peak_gib)} GiB or more"]
    switched_off = {key: None for key in LOSSLESS if recipe_value(found.recipe, key) is False}
    reset = {**switched_off, **dict.fromkeys(STREAMING)}
    unrestricted = fit(found._recipe_to_refit.with_overrides(reset), sizes, found.gpu_gib, replica=found.replica)
    if unrestricted.fits:  # so explicit settings, or those of a started run, are in the way
        needed = {
            key: value for key, value in unrestricted.chosen.items() if key in switched_off or key not in LOSSLESS
        }
        where = " in a new run directory" if unrestricted.lossy and found.replica is None else ""
        options.append(f"set {format_options(needed)}{where}")
    slow_or_lossy = [*STREAMING, FLOAT8]
    alternatives = [
        f"{other.name} (which only checks a set-up)" if other.name == "wan-trial" else other.name
        for other in map(recipes.load, recipes.shipped())
        if other.resources.worker_gpus
        and other.name != found.recipe.name
        and fit(other, published_sizes(other), found.gpu_gib, explicit=slow_or_lossy, replica=found.replica).fits
    ]
    if alternatives:
        options.append(f"use the recipe {' or '.join(alternatives)}")
    else:
        options.append(
            "lower sampling.frames, height or width; of the other shipped recipes only demo and face-world fit"
        )
    return ", or ".join(options)


def recipe_value(recipe: Recipe, key: str) -> Any:
    return reduce(getattr, key.split("."), recipe)
