"""The recipe keys that stream weights from host memory, and the overrides that enable a memory-saving setting."""

from __future__ import annotations

from magicid.recipe import Recipe

STREAM_FOR_TRAINING = "memory.stream_for_training"
STREAM_FOR_SFT = "memory.stream_for_sft"
STREAM_FOR_GENERATION = "memory.stream_for_generation"


def overrides_for(key: str, value: object, recipe: Recipe) -> dict[str, object]:
    """Return the overrides that enable a helpful setting. Compilation only saves time, so it gives way to streaming."""
    is_in_the_way = key == STREAM_FOR_GENERATION and recipe.backbone.compile
    return {key: value, "backbone.compile": False} if is_in_the_way else {key: value}
