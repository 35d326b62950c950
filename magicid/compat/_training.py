"""The training and speed settings that earlier versions offered as separate functions and constants."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from magicid import recipe
from magicid.models.backbones import faster
from magicid.training.loop import Progress

FULLY_GUIDED_MOTION = recipe.Hpo.model_fields["fully_guided_motion"].default


def micro_batches[T](self: Progress, items: Sequence[T]) -> Iterator[list[T]]:
    """Yield the items one by one under gradient checkpointing, and otherwise as one batch."""
    size = 1 if self.trainer.gradient_checkpointing else len(items)
    for first in range(0, len(items), size):
        yield list(items[first : first + size])


def set_attention(transformer: Any, name: str) -> None:
    """Select an attention backend of diffusers. An empty name keeps the default."""
    _apply_settings(transformer, attention=name)


def store_in_8_bits(transformer: Any) -> None:
    """Store the weights of the large layers in float8."""
    _apply_settings(transformer, storage_dtype="float8")


def _apply_settings(transformer: Any, **settings: Any) -> None:
    faster.apply(transformer, recipe.Backbone.model_construct(**settings), only_clips=True)
