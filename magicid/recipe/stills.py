"""The recipe section for the stills that show the progress of supervised fine-tuning (SFT)."""

from __future__ import annotations

from pydantic import Field

from magicid.recipe.section import Section


class Stills(Section):
    """Single frames that the adapter generates during SFT. They do not change the adapter."""

    times: int = Field(
        0,
        ge=0,
        description="How often stills are generated, at even intervals that end with SFT's last step. 0 generates none.",
    )
    count: int = Field(2, ge=1, description="Number of stills at each interval.")
    steps: int = Field(0, ge=0, description="Denoising steps of a still. 0 uses `sampling.steps`.")
