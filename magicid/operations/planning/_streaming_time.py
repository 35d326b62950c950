"""Estimates the time that copying streamed weights to the GPU adds. The GPU does not compute during a copy.

Streamed weights stay in host memory to save GPU memory, and are copied each time that their layer runs.
"""

from __future__ import annotations

from magicid.operations.planning import _memory
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.sizes import Sizes
from magicid.recipe import Quality, Recipe
from magicid.video_models.base import Flops

COPY_GB_S = 10.0  # assumed for pageable host memory, for which public reports range from 4 to 20 GB per second


class ForwardPasses(Costs):
    """Counts forward passes where `Costs` counts FLOPs. Each forward pass copies the streamed weights once."""

    def forward(self, frames: int = 0) -> Flops:
        """Count one pass, whatever the clip's length is."""
        return Flops(linear=1.0, attention=0.0)

    def _training_pass(self, forward: Flops, *, skips_checkpointing: bool = False) -> float:
        return 2.0  # Gradient checkpointing repeats the forward pass, and the backward pass reuses that copy.


def streamed_gb(recipe: Recipe, sizes: Sizes, *, trains: bool) -> float:
    """Return the 10^9 bytes that one forward pass of a trainer, or else of a generator, copies."""
    return _memory.streamed_bytes(recipe, sizes, trains=trains) / 1e9


def video_copy_seconds(recipe: Recipe, sizes: Sizes, quality: Quality, gb_s: float = COPY_GB_S) -> float:
    """Return the seconds of copying for one served video. Each GPU of a replica copies every streamed matrix."""
    return recipe.passes(quality) * streamed_gb(recipe, sizes, trains=False) / gb_s


def slowdown(recipe: Recipe, sizes: Sizes, *, trains: bool = True, gb_s: float = COPY_GB_S) -> str:
    """Say how much time streaming adds to a video and, if `trains`, to a training. Return "" without streaming."""
    passes = ForwardPasses(recipe, sizes)
    added = []
    sft_gb, hpo_gb = (streamed_gb(recipe._for_stage(stage), sizes, trains=True) for stage in ("sft", "hpo"))
    if trains and sft_gb + hpo_gb:
        gb = len(sizes.model.experts) * recipe.sft.steps * passes.sft_step() * sft_gb + passes.hpo_round() * hpo_gb
        added.append(f"{gb / gb_s / 3600:.1f} GPU-hours to a person's SFT and HPO")
    if seconds := video_copy_seconds(recipe, sizes, "standard", gb_s):
        added.append(f"{seconds:.0f} s to a standard video")
    if not added:
        return ""
    return f"At {gb_s:.3g} GB/s, copying the streamed weights adds an estimated {', and '.join(added)}."
