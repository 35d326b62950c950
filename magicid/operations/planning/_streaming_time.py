"""Estimates the time that copies between the host and the GPU add. The GPU does not compute during a copy.

Streamed weights stay in host memory to save GPU memory, and are copied each time that their layer runs. Offloaded
activations and text encoders are copied too, but from memory that is not pinned.
"""

from __future__ import annotations

from magicid import schema
from magicid.operations.planning import _memory
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.sizes import Sizes
from magicid.recipe import Quality, Recipe
from magicid.training.step_kinds import StepKind
from magicid.video_models.base import Flops

COPY_GB_S = 10.0  # assumed for streamed weights, because a host may refuse to pin them
OFFLOAD_GB_S = 6.4  # measured for pageable memory on an H200's host


class ForwardPasses(Costs):
    """Counts forward passes where `Costs` counts FLOPs. Each forward pass copies the streamed weights once."""

    def forward(self, frames: int = 0) -> Flops:
        """Count one pass, whatever the clip's length is."""
        return Flops(linear=1.0, attention=0.0)

    def _training_pass(self, kind: StepKind) -> float:
        return 1 + self.recomputed_shares(kind)[0]  # The backward pass reuses the latest copy.


class OffloadSeconds(Costs):
    """Counts the seconds of copying offloaded activations and text encoders where `Costs` counts FLOPs."""

    def forward(self, frames: int = 0) -> Flops:
        """Count nothing, because a pass without gradients keeps no activations."""
        return Flops(linear=0.0, attention=0.0)

    def _training_pass(self, kind: StepKind) -> float:
        return 2 * _memory.offloaded_activation_bytes(self.recipe, self.sizes, kind) / 1e9 / OFFLOAD_GB_S

    def clip(self, kind: str = schema.EVALUATION_CLIP, quality: Quality | None = None) -> float:
        """Count one prompt for each clip, although clips may share one."""
        return self.prompt()

    def prompt(self) -> float:
        """Count the copy of the text encoders for one new prompt."""
        if not self.recipe.memory.offload_text_encoder:
            return 0.0
        return _memory.text_encoder_bytes(self.recipe, self.sizes) / 1e9 / OFFLOAD_GB_S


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
