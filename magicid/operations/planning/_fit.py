"""Estimates the memory of each process under a set of memory-saving settings, among which `_fitting.py` chooses."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from magicid.models._streaming_keys import STREAM_FOR_GENERATION, STREAM_FOR_SFT, STREAM_FOR_TRAINING
from magicid.operations.planning import _memory
from magicid.operations.planning._memory import MemoryNeed, Replica
from magicid.operations.planning._streaming_time import slowdown
from magicid.operations.planning.sizes import Sizes
from magicid.recipe import Recipe
from magicid.recipe.cluster import gpus_key
from magicid.rewards import registry
from magicid.rewards.base import Reward
from magicid.rewards.built_in import OpticalFlow

TRAINER, GENERATOR = "a training worker", "a generator of clips"  # keys of `magicid plan --json`
MOTION = "the motion scorer"
SEMANTICS = "the semantics scorer"
REPLICA = _memory.REPLICA
CACHE_BYTES = "cache_bytes"  # a setting of the endpoint, not of the recipe
HEADROOM_GIB = 3.0  # Few estimates have been compared with a real GPU, so some will be too low.
_TIGHT_GIB = 1.0  # A job that leaves less memory free gets a warning.
_KEEPS_ACTIVATIONS = " Training keeps activations in any spare GPU memory."

FLOAT8 = "backbone.storage_dtype"
LOSSLESS: Mapping[str, Any] = {"memory.offload_text_encoder": True, "memory.offload_activations": True}
LOSSY: Mapping[str, Any] = {"backbone.tile_vae": True, FLOAT8: "float8"}
"""Recipe keys and their memory-saving values, from the least to the most harmful."""
STREAMING = (STREAM_FOR_TRAINING, STREAM_FOR_SFT, STREAM_FOR_GENERATION)  # lossless, but slow
CHECKPOINTING = "trainer.gradient_checkpointing"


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
        """Whether every process fits on the GPU, and its streamed and offloaded tensors fit in `memory.host_gib`."""
        return self.peak_gib <= self.gpu_gib and not self._lacks_host_memory

    @property
    def _resident_host_gib(self) -> float:
        """The host memory that a process with streamed or offloaded tensors needs all the time, or else 0."""
        return max(
            (need.offloaded + _memory.PROCESS_HOST_GIB for need in self.needs.values() if need.offloaded), default=0
        )

    @property
    def _lacks_host_memory(self) -> bool:
        return 0 < self.recipe.memory.host_gib < self._resident_host_gib

    @property
    def _largest_process(self) -> str:
        return max(self.needs, key=lambda name: self.needs[name].total)

    @property
    def _stored(self) -> dict[str, Any]:
        """The chosen settings that count in a run's hash, and that the run therefore stores."""
        return {key: value for key, value in self.chosen.items() if key in (*LOSSY, CHECKPOINTING)}

    @property
    def _recipe_to_refit(self) -> Recipe:
        """The recipe without the chosen streaming and float8, which exclude each other and suit only this fit."""
        unset = {**dict.fromkeys(STREAMING), FLOAT8: ""}
        return self.recipe.with_overrides({key: value for key, value in unset.items() if key in self.chosen})

    @property
    def lossy(self) -> dict[str, Any]:
        """The chosen settings that change results. A run must store them."""
        return {key: value for key, value in self.chosen.items() if key in LOSSY}

    def summary(self) -> str:
        """Say in one line what was enabled, and how much GPU and host memory that takes."""
        enabled = ", ".join(
            format_options({key: value}) + (" (changes results)" if key in LOSSY else "")
            for key, value in self.chosen.items()
        )
        return (
            f"{f'Enabled {enabled}' if enabled else 'No further memory-saving setting is needed'} for a GPU with "
            f"{self.gpu_gib:g} GiB. The estimated peak is {self.peak_gib:.1f} GiB of GPU memory and "
            f"{math.ceil(self.host_gib)} GiB of host memory per GPU."
            f"{_KEEPS_ACTIVATIONS if self.recipe.memory.training_gib and self.replica is None else ''}"
            f" {self.slowdown}"
        ).rstrip()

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
            for name, key, share in requested_shares(self.recipe)
            if 0 < share < streamed_share(self.needs[name], self.gpu_gib)
        ]


def with_settings(found: Fit, settings: Mapping[str, Any], sizes: Sizes) -> Fit:
    """Estimate a fit again with further chosen settings. Raises RecipeError if they conflict with others."""
    return _estimated_again(found, settings, found.recipe.with_overrides(dict(settings)), found.replica, sizes)


def with_quick_settings(found: Fit, settings: Mapping[str, Any], sizes: Sizes) -> Fit:
    """Add settings of `LOSSLESS` and `CACHE_BYTES`. They conflict with nothing, so the slow validation is skipped."""
    offloads = {key.removeprefix("memory."): value for key, value in settings.items() if key in LOSSLESS}
    replica = found.replica and replace(found.replica, cache_bytes=settings.get(CACHE_BYTES, found.replica.cache_bytes))
    return _estimated_again(found, settings, found.recipe._with_memory(**offloads), replica, sizes)


def _estimated_again(
    found: Fit, settings: Mapping[str, Any], recipe: Recipe, replica: Replica | None, sizes: Sizes
) -> Fit:
    added_time = slowdown(recipe, sizes, trains=replica is None)
    return Fit(
        recipe, found.gpu_gib, estimate_needs(recipe, sizes, replica), {**found.chosen, **settings}, replica, added_time
    )


def generating_need(recipe: Recipe, sizes: Sizes, replica: Replica | None) -> tuple[str, MemoryNeed]:
    """Return the name and the memory of the process that generates clips or videos."""
    return replica._estimate(recipe, sizes) if replica else (GENERATOR, _memory.sampling_memory(recipe, sizes))


def estimate_needs(recipe: Recipe, sizes: Sizes, replica: Replica | None) -> dict[str, MemoryNeed]:
    generating = dict([generating_need(recipe, sizes, replica)])
    if replica:
        return generating
    scorers = {name: _memory.reward_memory(reward, recipe, sizes) for name, reward in _gpu_scorers(recipe).items()}
    return {TRAINER: _memory.training_memory(recipe, sizes), **generating, **scorers}


def _gpu_scorers(recipe: Recipe) -> dict[str, type[Reward]]:
    """Return the rewards that run on a GPU and declare their size, by process name."""
    return {
        f"the {name} scorer": reward
        for name, reward in registry.declared(recipe).items()
        if reward.parameters and reward.pool(recipe).gpus
        if reward.is_needed(recipe) or reward is OpticalFlow  # the evaluation's networks use its share too
    }


def requested_shares(recipe: Recipe) -> Iterator[tuple[str, str, float]]:
    """Yield the name of each of a job's processes, with the recipe key and the value of its GPU fraction."""
    yield TRAINER, "resources.worker_gpus", recipe.resources.worker_gpus
    yield GENERATOR, "resources.generator.gpus", recipe.resources.generator.gpus
    for name, reward in _gpu_scorers(recipe).items():
        yield name, gpus_key(reward.name), reward.pool(recipe).gpus


def streamed_share(need: MemoryNeed, gpu_gib: float) -> float:
    return min(1.0, math.ceil(100 * need.total / gpu_gib) / 100)


def format_options(settings: Mapping[str, Any]) -> str:
    return " and ".join(f"{key}={str(value).lower()}" for key, value in settings.items())
