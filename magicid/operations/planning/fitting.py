"""Chooses the memory-saving settings with which a recipe fits on a GPU.

`magicid plan`, `magicid check`, the training job and the endpoint all use the function `fit` for this.

Streamed weights stay in host memory, and are copied to the GPU while their layer runs. A lossy setting changes results,
and a lossless one does not.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import reduce
from typing import Any

from magicid import recipe as recipes
from magicid.errors import GpuMemoryError, RecipeError
from magicid.models.out_of_memory import _STREAM_FOR_GENERATION, _STREAM_FOR_TRAINING, SFT_CHECKPOINTING
from magicid.operations.planning import memory
from magicid.operations.planning._streaming_time import slowdown
from magicid.operations.planning.memory import MemoryNeed, Replica
from magicid.operations.planning.sizes import Sizes, published_sizes
from magicid.recipe import Recipe
from magicid.recipe.cluster import gpus_key
from magicid.rewards import registry
from magicid.rewards.base import Reward
from magicid.rewards.built_in import OpticalFlow

TRAINER, GENERATOR = "a training worker", "a generator of clips"  # keys of `magicid plan --json`
MOTION = "the motion scorer"
SEMANTICS = "the semantics scorer"
REPLICA = "a serving replica"
CACHE_BYTES = "cache_bytes"  # a setting of the endpoint, not of the recipe
HEADROOM_GIB = 3.0  # No estimate has been compared with a real GPU, so some will be too low.
_TIGHT_GIB = 1.0  # A job that leaves less memory free gets a warning.

_FLOAT8 = "backbone.storage_dtype"
LOSSLESS: Mapping[str, Any] = {"memory.offload_text_encoder": True, "memory.offload_activations": True}
LOSSY: Mapping[str, Any] = {"backbone.tile_vae": True, _FLOAT8: "float8"}
"""Recipe keys and their memory-saving values, from the least to the most harmful."""
_STREAMING = (_STREAM_FOR_TRAINING, _STREAM_FOR_GENERATION)  # lossless but slow, so they come just before float8


@dataclass(frozen=True)
class Fit:
    """The result of fitting a recipe to a GPU of a given size.

    If the recipe cannot fit, this holds the settings that need the least memory, and `fits` is False.

    Attributes:
        recipe: the recipe with the chosen settings, including the fraction of a GPU that each process requests.
        gpu_gib: usable memory of one GPU.
        needs: the estimated memory of each process under these settings, by process name.
        chosen: the memory-saving settings that were enabled, by key.
        replica: the endpoint's settings with the chosen cache size; None for a training job.
        slowdown: a sentence on the time that streamed weights add, or "" if none are streamed.
    """

    recipe: Recipe
    gpu_gib: float
    needs: Mapping[str, MemoryNeed]
    chosen: Mapping[str, Any]
    replica: Replica | None = None
    slowdown: str = ""

    @property
    def peak_gib(self) -> float:
        """GPU memory of the largest process."""
        return max(need.total for need in self.needs.values())

    @property
    def headroom_gib(self) -> float:
        """GPU memory that the largest process leaves free."""
        return self.gpu_gib - self.peak_gib

    @property
    def host_gib(self) -> float:
        """The host memory to provide per GPU, in GiB. It is the largest amount that any one process needs."""
        return max(need.host for need in self.needs.values())

    @property
    def fits(self) -> bool:
        """Whether every process fits on the GPU, and its streamed weights fit in `memory.host_gib`."""
        return self.peak_gib <= self.gpu_gib and not self._lacks_host_memory

    @property
    def _streaming_host_gib(self) -> float:
        """The host memory without which a process that streams would read its weights from disk in every pass."""
        return max(
            (need.offloaded + memory.PROCESS_HOST_GIB for need in self.needs.values() if need.streamed), default=0
        )

    @property
    def _lacks_host_memory(self) -> bool:
        return 0 < self.recipe.memory.host_gib < self._streaming_host_gib

    @property
    def _recipe_to_refit(self) -> Recipe:
        """The recipe without the chosen streaming and float8, which exclude each other and suit only this fit."""
        unset = {**dict.fromkeys(_STREAMING), _FLOAT8: ""}
        return self.recipe.with_overrides({key: value for key, value in unset.items() if key in self.chosen})

    @property
    def lossy(self) -> dict[str, Any]:
        """The chosen settings that change results. A run must store them."""
        return {key: value for key, value in self.chosen.items() if key in LOSSY}

    def summary(self) -> str:
        """Say in one line what was enabled, and how much GPU and host memory that takes."""
        enabled = ", ".join(
            _option(key, value) + (" (changes results)" if key in LOSSY else "") for key, value in self.chosen.items()
        )
        return (
            f"{f'Enabled {enabled}' if enabled else 'No further memory-saving setting is needed'} for a GPU with "
            f"{self.gpu_gib:g} GiB. The estimated peak is {self.peak_gib:.1f} GiB of GPU memory and "
            f"{math.ceil(self.host_gib)} GiB of host memory per GPU."
            f"{' SFT runs without gradient checkpointing.' if self.recipe.sft_skips_checkpointing else ''}"
            f"{self.slowdown and f' {self.slowdown}'}"
        )

    def warnings(self) -> list[str]:
        """Return a warning for each reason why the GPU may run out of memory.

        For a job, these are too little headroom and a GPU fraction that is smaller than its process needs. For a
        replica, it is a `max_batch` that is too large.
        """
        if self.replica is not None:
            too_large = (
                f"max_batch={self.replica.max_batch} needs {self.peak_gib:.1f} GiB, but the GPU has {self.gpu_gib:g}. "
                "A batch that runs out of memory is retried one video at a time; lower max_batch to avoid that."
            )
            return [too_large] if self.headroom_gib < 0 else []
        tight = (
            f"Only an estimated {self.headroom_gib:.2f} GiB of GPU memory stay free, so the job may fail after most of "
            "its work. Run `magicid rehearse` with the same recipe first, or use a larger GPU."
        )
        return ([tight] if self.headroom_gib < _TIGHT_GIB else []) + [
            f"{key}={share:g} reserves less than the {self.needs[name].total:.1f} of {self.gpu_gib:g} GiB that {name} "
            "needs, so the processes on one GPU may run out of memory. Remove the setting to have it chosen."
            for name, key, share in _requested_shares(self.recipe)
            if 0 < share < _share(self.needs[name], self.gpu_gib)
        ]


def fit(
    recipe: Recipe, sizes: Sizes, gpu_gib: float, *, explicit: Collection[str] = (), replica: Replica | None = None
) -> Fit:
    """Choose the memory-saving settings with which every process fits on one GPU. This is a pure function.

    The quick lossless settings are enabled until `HEADROOM_GIB` stay free. Only if the recipe then does not fit, VAE
    tiles, streamed weights and float8 are tried, in this order. Streaming is skipped if `memory.host_gib` is too small
    for it. For a job, the fraction of a GPU that each process requests is then raised to match its memory, so that Ray
    never places too many processes on one GPU. SFT skips gradient checkpointing if the headroom allows it.

    Args:
        gpu_gib: usable memory of one GPU.
        explicit: dotted keys that must keep their values. A `memory` setting that is not None is always kept.
        replica: fit a serving replica with these settings instead of a job.

    Returns:
        The chosen settings. No error is raised if the recipe does not fit: check `Fit.fits`, or use `require_fit`.
    """
    techniques = {key: value for key, value in LOSSLESS.items() if _value(recipe, key) is None}
    if replica is not None:
        two_per_video = 2 * replica.max_batch * memory.adapter_bytes(recipe, sizes)
        techniques[CACHE_BYTES] = min(replica.cache_bytes, two_per_video)
    techniques = {key: value for key, value in techniques.items() if key not in explicit}
    lossy = {key: value for key, value in LOSSY.items() if not _value(recipe, key) and key not in explicit}
    tiles = list(_subsets({key: value for key, value in lossy.items() if key != _FLOAT8}))

    def estimate(chosen: Mapping[str, Any]) -> Fit:
        changed = recipe.with_overrides({key: value for key, value in chosen.items() if key != CACHE_BYTES})
        serving = replica and replace(replica, cache_bytes=chosen.get(CACHE_BYTES, replica.cache_bytes))
        added_time = slowdown(changed, sizes, trains=replica is None)
        return Fit(changed, gpu_gib, _needs(changed, sizes, serving), chosen, serving, added_time)

    def with_headroom(required: Mapping[str, Any]) -> Fit:
        for optional in _subsets(techniques):  # The last one has all of them.
            if (candidate := estimate({**optional, **required})).headroom_gib >= HEADROOM_GIB:
                break
        return candidate

    def with_streaming(required: Mapping[str, Any]) -> Fit:
        resident = estimate({**techniques, **required})  # Every GiB that they save needs no copying.
        return estimate({**techniques, **_streamed_shares(resident, sizes, explicit), **required})

    attempts = [(choose, required) for choose in (with_headroom, with_streaming) for required in tiles]
    if _FLOAT8 in lossy:
        attempts += [(with_headroom, {**required, _FLOAT8: lossy[_FLOAT8]}) for required in tiles]
    tried: list[Fit] = []
    for choose, required in attempts:
        with suppress(RecipeError):  # float8 cannot be combined with ZeRO-3 or with streaming
            tried.append(choose(required))
        if tried[-1].fits:
            return tried[-1] if replica else _with_shares(_with_faster_sft(tried[-1], sizes, explicit), explicit)
    return min(tried, key=lambda candidate: max(candidate.peak_gib, gpu_gib))


def fit_job_and_endpoint(
    recipe: Recipe, sizes: Sizes, gpu_gib: float, explicit: Collection[str] = ()
) -> tuple[Fit, Fit]:
    """Choose the memory-saving settings for training and for serving, and return them as (job, endpoint).

    The endpoint is fitted with default replica settings. It inherits those of the job's settings that change results,
    because the job stores them in the run's recipe.
    """
    job = fit(recipe, sizes, gpu_gib, explicit=explicit)
    inherited = job.lossy if job.fits else {}
    endpoint = fit(recipe.with_overrides(inherited), sizes, gpu_gib, explicit=explicit, replica=Replica())
    return job, replace(endpoint, chosen={**endpoint.chosen, **inherited})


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
    single = replica and replace(replica, max_batch=1, max_frames=0)
    found = fit(recipe, sizes, gpu_gib, explicit=explicit, replica=single)
    if not found.fits:
        raise rejection(found, sizes)
    if replica is None or replica == single:
        return found
    recipe = recipe.with_overrides(found.lossy)
    longest = _fit_losslessly(recipe, sizes, gpu_gib, explicit, replace(replica, max_batch=1))
    if not longest.fits:
        raise _length_rejection(longest, sizes, explicit, replica)
    streams = _STREAM_FOR_GENERATION in longest.chosen
    batched = _fit_losslessly(recipe, sizes, gpu_gib, explicit if streams else {*explicit, *_STREAMING}, replica)
    if batched._lacks_host_memory:
        raise _host_rejection(batched)
    return replace(batched, chosen={**batched.chosen, **found.lossy})


def most_frames(recipe: Recipe, sizes: Sizes, gpu_gib: float, replica: Replica, explicit: Collection[str] = ()) -> int:
    """Return the longest video, up to `replica.max_frames`, that fits without a further setting that changes results.

    The recipe's own length is assumed to fit, and is the lowest result.
    """
    lengths = range(recipe.sampling.frames, replica.max_frames + 1, sizes.model.frame_step)

    def is_too_long(frames: int) -> bool:
        single = replace(replica, max_batch=1, max_frames=frames)
        return not _fit_losslessly(recipe, sizes, gpu_gib, explicit, single).fits

    fitting_lengths = lengths[: bisect.bisect_left(lengths, True, key=is_too_long)]
    return fitting_lengths[-1] if fitting_lengths else recipe.sampling.frames


def rejection(found: Fit, sizes: Sizes) -> GpuMemoryError:
    """Build the error for a recipe that does not fit the GPU. It names the largest process and suggests remedies."""
    if found.headroom_gib >= 0 and found._lacks_host_memory:
        return _host_rejection(found)
    name = max(found.needs, key=lambda name: found.needs[name].total)
    return GpuMemoryError(
        f"recipe {found.recipe.name} does not fit a GPU with {found.gpu_gib:g} GiB: {name} needs an estimated "
        f"{found.peak_gib:.1f} GiB with all permitted memory-saving settings",
        _advice(found, sizes),
    )


def _with_streamed_share(recipe: Recipe, key: str, share: float) -> Fit | None:
    """Estimate a job that streams this share, or return None if its model, settings or host memory forbid that."""
    sizes = published_sizes(recipe)
    try:
        streaming = recipe.with_overrides({key: share})
    except RecipeError:
        return None
    found = Fit(streaming, math.inf, _needs(streaming, sizes, None), {key: share}, None, slowdown(streaming, sizes))
    return found if sizes.model.streamable and found.fits else None


def _host_rejection(found: Fit) -> GpuMemoryError:
    """Build the error for a recipe that fits the GPU only if it streams more than the host memory holds."""
    lower_batch = ", lower max_batch" if found.replica and found.replica.max_batch > 1 else ""
    return GpuMemoryError(
        f"recipe {found.recipe.name} streams weights on a GPU with {found.gpu_gib:g} GiB, which needs an estimated "
        f"{math.ceil(found._streaming_host_gib)} GiB of host memory per GPU, but there are only "
        f"{found.recipe.memory.host_gib:.1f}",
        f"give each machine more host memory, use fewer of its GPUs with CUDA_VISIBLE_DEVICES{lower_batch}, or use a "
        "larger GPU or a smaller recipe",
    )


def _length_rejection(found: Fit, sizes: Sizes, explicit: Collection[str], replica: Replica) -> GpuMemoryError:
    """Build the error for a replica that fits the GPU with videos of the recipe's length, but not with `max_frames`."""
    recipe = found._recipe_to_refit
    frames = most_frames(recipe, sizes, found.gpu_gib, replica, explicit)
    options = [
        f"set max_frames={frames} ({frames / found.recipe.sampling.fps:.1f} s)",
        f"provide {math.ceil(found._streaming_host_gib)} GiB of host memory per GPU"
        if found.headroom_gib >= 0
        else f"use a GPU with {math.ceil(found.peak_gib)} GiB or more",
    ]
    if (unrestricted := fit(recipe, sizes, found.gpu_gib, explicit=explicit, replica=found.replica)).fits:
        needed = " and ".join(_option(key, value) for key, value in unrestricted.lossy.items())
        options.append(f"set {needed} in the endpoint's recipe, which changes all videos")
    return GpuMemoryError(
        f"max_frames={replica.max_frames} does not fit a GPU with {found.gpu_gib:g} GiB: {REPLICA} of recipe "
        f"{found.recipe.name} needs an estimated {found.peak_gib:.1f} GiB for a video of that length",
        ", or ".join(options),
    )


def _fit_losslessly(recipe: Recipe, sizes: Sizes, gpu_gib: float, explicit: Collection[str], replica: Replica) -> Fit:
    return fit(recipe, sizes, gpu_gib, explicit={*explicit, *LOSSY}, replica=replica)


def _subsets(settings: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield every combination of these settings. A setting first appears after all combinations of those before it."""
    for used in itertools.product((False, True), repeat=len(settings)):
        yield dict(itertools.compress(settings.items(), reversed(used)))


def _streamed_shares(resident: Fit, sizes: Sizes, explicit: Collection[str]) -> dict[str, float]:
    """Return the least that each kind of process must stream to leave `HEADROOM_GIB` free, by recipe key."""
    recipe = resident.recipe
    shares = {}
    for name in resident.needs.keys() & {TRAINER, GENERATOR, REPLICA}:
        key = _STREAM_FOR_TRAINING if name == TRAINER else _STREAM_FOR_GENERATION
        if key in explicit or _value(recipe, key) is not None or not sizes.model.streamable:
            continue

        def has_headroom(percent: int, name: str = name, key: str = key) -> bool:
            streaming = recipe.model_copy(
                update={"memory": recipe.memory.model_copy(update={_leaf(key): percent / 100})}
            )
            return _needs(streaming, sizes, resident.replica)[name].total + HEADROOM_GIB <= resident.gpu_gib

        if share := bisect.bisect_left(range(100), True, key=has_headroom) / 100:
            with suppress(RecipeError):  # ZeRO-3's trainers, for example, stay whole beside streaming generators.
                recipe.with_overrides({key: share})
                shares[key] = share
    return {key: shares[key] for key in _STREAMING if key in shares}


def _needs(recipe: Recipe, sizes: Sizes, replica: Replica | None) -> dict[str, MemoryNeed]:
    if replica is not None:
        return {REPLICA: memory.replica_memory(recipe, sizes, replica)}
    needs = {TRAINER: memory.training_memory(recipe, sizes), GENERATOR: memory.sampling_memory(recipe, sizes)}
    return needs | {name: memory.reward_memory(reward, recipe, sizes) for name, reward in _gpu_scorers(recipe).items()}


def _gpu_scorers(recipe: Recipe) -> dict[str, type[Reward]]:
    """Return the rewards that run on a GPU and declare their size, by process name."""
    return {
        f"the {name} scorer": reward
        for name, reward in registry.declared(recipe).items()
        if reward.parameters and reward.pool(recipe).gpus
        if reward.is_needed(recipe) or reward is OpticalFlow  # the evaluation's networks use its share too
    }


def _requested_shares(recipe: Recipe) -> Iterator[tuple[str, str, float]]:
    """Yield the name of each of a job's processes, with the recipe key and the value of its GPU fraction."""
    yield TRAINER, "resources.worker_gpus", recipe.resources.worker_gpus
    yield GENERATOR, "resources.generator.gpus", recipe.resources.generator.gpus
    for name, reward in _gpu_scorers(recipe).items():
        yield name, gpus_key(reward.name), reward.pool(recipe).gpus


def _with_faster_sft(found: Fit, sizes: Sizes, explicit: Collection[str]) -> Fit:
    """Turn gradient checkpointing off for SFT's single-frame steps, if the trainer still has `HEADROOM_GIB` free."""
    recipe = found.recipe
    is_set = recipe.memory.sft_checkpointing is not None or "trainer.gradient_checkpointing" in explicit
    would_gain = recipe.trainer.gradient_checkpointing and (recipe.sft.trained_frames == 1 or recipe.sft.pictures)
    offloads = recipe.memory.offload_activations or recipe.memory.stream_for_training
    saves_memory = offloads or recipe.backbone.storage_dtype or recipe.trainer.zero_stage == 3
    if is_set or saves_memory or not would_gain:
        return found
    faster = recipe.with_overrides({SFT_CHECKPOINTING: False})
    need = memory.training_memory(faster, sizes)
    if need.total + HEADROOM_GIB > min(1, recipe.resources.worker_gpus) * found.gpu_gib:
        return found
    return replace(found, recipe=faster, needs={**found.needs, TRAINER: need})


def _with_shares(found: Fit, explicit: Collection[str]) -> Fit:
    shares = {
        key: max(share, _share(found.needs[name], found.gpu_gib))
        for name, key, share in _requested_shares(found.recipe)
        if share and key not in explicit
    }
    return replace(found, recipe=found.recipe.with_overrides(shares))


def _share(need: MemoryNeed, gpu_gib: float) -> float:
    return min(1.0, math.ceil(100 * need.total / gpu_gib) / 100)


def _advice(found: Fit, sizes: Sizes) -> str:
    is_job = found.replica is None
    options = [f"use a GPU with {math.ceil(found.peak_gib)} GiB or more"]
    switched_off = {key: None for key in LOSSLESS if _value(found.recipe, key) is False}
    without_compiling = {"backbone.compile": False} if found.recipe.backbone.compile else {}
    reset = {**switched_off, **dict.fromkeys(_STREAMING), **without_compiling}
    unrestricted = fit(found._recipe_to_refit.with_overrides(reset), sizes, found.gpu_gib, replica=found.replica)
    if unrestricted.fits:  # so explicit settings, or those of a started run, are in the way
        needed = {
            key: value for key, value in unrestricted.chosen.items() if key in switched_off or key not in LOSSLESS
        }
        if _STREAM_FOR_GENERATION in needed:
            needed |= without_compiling
        where = " in a new run directory" if unrestricted.lossy and is_job else ""
        options.append(f"set {' and '.join(_option(key, value) for key, value in needed.items())}{where}")
    if is_job and not found.recipe.trainer.gradient_checkpointing:
        options.append("set trainer.gradient_checkpointing=true")
    slow_or_lossy = [*_STREAMING, _FLOAT8]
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


def _option(key: str, value: Any) -> str:
    return f"{key}={str(value).lower()}"


def _leaf(key: str) -> str:
    return key.rpartition(".")[2]


def _value(recipe: Recipe, key: str) -> Any:
    return reduce(getattr, key.split("."), recipe)
