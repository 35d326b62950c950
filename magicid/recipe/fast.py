"""The recipe section for fast mode, which samples in a few steps with a distillation LoRA."""

from __future__ import annotations

import itertools
from typing import Annotated, Any, Literal

import pydantic
from pydantic import Field

from magicid.recipe.hashing import AddedLater, Hash, NotHashed, StoredIfUsed
from magicid.recipe.section import Section

Quality = Literal["standard", "fast"]
STANDARD: Quality = "standard"
FAST: Quality = "fast"


class Fast(Section):
    """Fast mode: a distillation LoRA and its schedule. Omitted keys take the values of the model's published LoRA."""

    lora: Annotated[str, NotHashed(Hash.CLIP, when=lambda fast: fast.sha256)] = Field(
        "",
        description="A local or object-store folder with the LoRA's safetensors file. A model with two experts needs "
        "two files, with `high` and `low` in their names. Empty disables fast mode.",
    )
    by_default: Annotated[bool, StoredIfUsed(), NotHashed()] = Field(
        False,
        description="The endpoint, `magicid generate` and a batch use fast mode for videos that name no quality. "
        "It has no effect without `lora`, or on the clips that a run generates for itself.",
    )
    noise_levels: tuple[float, ...] = Field(
        (1.0, 0.75, 0.5, 0.25),
        description="The noise level at which each step begins, before the shift, decreasing from 1.",
    )
    shift: float = Field(1.0, gt=0, description="Timestep shift that is applied to `noise_levels`. 1 applies none.")
    fresh_noise: bool = Field(
        False, description="Add fresh noise to the predicted clean clip between steps, instead of taking Euler steps."
    )
    guidance_scale: float = Field(
        1.0,
        ge=1,
        description="Embedded guidance for HunyuanVideo, or classifier-free guidance for Wan, where a value above 1 "
        "doubles the transformer passes.",
    )
    strength: float = Field(1.0, gt=0, le=4, description="Multiplier of the LoRA's scale.")
    sha256: Annotated[str, AddedLater(Hash.CLIP)] = Field(
        "",
        pattern="^([0-9a-f]{64})?$",
        description="Hash that the LoRA's files must have. A run that generates fast clips records it when it starts.",
    )

    @pydantic.field_validator("lora")
    @classmethod
    def _is_no_hub_repository(cls, value: str) -> str:
        if value.startswith("hf://"):  # Such repositories hold many LoRAs, and each node would download all of them.
            raise ValueError("must be a folder, not a Hub repository; download the LoRA's file into a folder")
        return value

    @pydantic.field_validator("noise_levels")
    @classmethod
    def _decrease_from_one(cls, value: tuple[float, ...]) -> tuple[float, ...]:
        if value[:1] != (1,) or any(level <= following for level, following in itertools.pairwise((*value, 0))):
            raise ValueError("must begin with 1, decrease and stay above 0, as in [1, 0.75, 0.5, 0.25]")
        return value

    def of_clips(self) -> dict[str, Any]:
        """Return the settings that are hashed into a fast clip's id. The LoRA's hash, if known, replaces its folder."""
        return self.hashed(Hash.CLIP)
