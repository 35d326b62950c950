"""Decides whether a person's photos need generated captions before supervised fine-tuning (SFT)."""

from __future__ import annotations

from magicid.recipe import Recipe
from magicid.schema import Identity


def needs_captions(person: Identity, recipe: Recipe) -> bool:
    """Return whether some of this person's checked photos must be captioned before training."""
    sft = recipe.for_identity(person.overrides).sft
    return sft.auto_caption and sft.captions and not all(person.captions)
