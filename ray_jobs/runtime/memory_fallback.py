"""Enables further lossless memory settings when a job runs out of GPU memory, and remembers them in the run.

A lossless setting saves memory without changing the results, as offloading does. Streaming is such a setting: a share
of the transformer's weights stays in host memory, and is copied to the GPU when it is needed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from threading import Lock
from typing import Any

from magicid import storage
from magicid.errors import RecipeError, StorageError
from magicid.models import out_of_memory
from magicid.models._streaming_keys import overrides_for
from magicid.operations.planning import _fitting
from magicid.operations.planning._fit import STREAMING, format_options
from magicid.operations.planning._fitting import LOSSLESS
from magicid.recipe import Recipe
from magicid.recipe.cluster import gpus_key
from magicid.rewards import registry
from magicid.runs.directory import Run

FILE = "memory.json"
_STREAMING_STEP = 0.25  # of the transformer's weights. Streaming all at once would make SFT several times slower.


class MemoryFallback:
    """The lossless settings that a run has needed in addition to its plan. Concurrent waves share one instance.

    Streaming is not remembered, because it would slow down a run that resumes on a larger GPU.

    Args:
        report: receives one line for each newly enabled setting.
        explicit: dotted recipe keys that the user set, which keep their values. Only `memory.training_gib` is lowered.
    """

    def __init__(self, run: Run, report: Callable[[str], None], explicit: Collection[str] = ()) -> None:
        self._path = run.path(FILE)
        self._report = report
        self._explicit = explicit
        self._lock = Lock()
        self._enabled: frozenset[str] = frozenset()
        self._streamed: dict[str, Any] = {}
        with suppress(StorageError, KeyError, TypeError):  # Without the file, the job finds the settings again.
            self._enabled = frozenset(storage.read_json(self._path)["enabled"])

    def apply(self, recipe: Recipe) -> Recipe:
        """Return the recipe with which to start a process now."""
        if not (self._enabled or self._streamed):
            return recipe
        enabled = {key: value for key, value in self._unused(recipe).items() if key in self._enabled}
        recipe = recipe.with_overrides(enabled)
        with suppress(RecipeError):  # Another recipe of this run, such as a pilot's variant, may be unable to stream.
            recipe = recipe.with_overrides(self._streamed)
        return recipe

    def recover(self, failed: Recipe, stage: str) -> bool:
        """Enable the next setting that helps a stage, and return whether there was one.

        Args:
            failed: the recipe of the process that ran out of memory. All processes that fail with one recipe thus
                enable the same setting, instead of one each.
            stage: the error's `GpuMemoryError.stage`.
        """
        unused = self._unused(failed)
        for key, _ in out_of_memory.helpful_settings(stage):
            if key in unused:
                self._enable(key, unused[key], stage)
                return True
            if key in STREAMING and self._stream_more(key, failed, stage):
                return True
        return False

    def _enable(self, key: str, value: object, stage: str) -> None:
        with self._lock:
            if key not in self._enabled:
                self._enabled |= {key}
                self._report(_continuation(stage, {key: value}))
                with suppress(StorageError):
                    storage.write_json(self._path, {"enabled": sorted(self._enabled)})

    def _stream_more(self, key: str, failed: Recipe, stage: str) -> bool:
        """Raise the share of streamed weights, and return whether the recipe and the host memory allow that."""
        current = _fitting.recipe_value(failed, key) or 0.0
        share = min(1.0, round(current + _STREAMING_STEP, 2))
        if key in self._explicit or share == current:
            return False
        overrides = overrides_for(key, share, failed)
        if not (streaming := _fitting.with_more_streaming(failed, overrides)):
            return False
        with self._lock:
            if share > self._streamed.get(key, 0.0):
                self._streamed = self._streamed | overrides
                self._report(f"{_continuation(stage, overrides)} {streaming.slowdown}")
        return True

    def _unused(self, recipe: Recipe) -> dict[str, object]:
        """Return the lossless settings that may still be enabled: offloading, full checkpointing and whole GPUs."""
        settings: dict[str, object] = {
            key: value for key, value in LOSSLESS.items() if getattr(recipe.memory, key.partition(".")[2]) is None
        }
        pools = {gpus_key(name): reward.pool(recipe) for name, reward in registry.declared(recipe).items()}
        pools["resources.generator.gpus"] = recipe.resources.generator
        settings |= {key: 1 for key, pool in pools.items() if 0 < pool.gpus < 1}
        unused = {key: value for key, value in settings.items() if key not in self._explicit}
        if recipe.memory.training_gib:  # An explicit value is an upper limit, which 0 respects.
            unused[out_of_memory.TRAINING_GIB] = 0
        return unused


def _continuation(stage: str, overrides: dict[str, object]) -> str:
    return (
        f"The GPU ran out of memory during {stage}. The run continues with {format_options(overrides)}, which does "
        "not change its results."
    )
