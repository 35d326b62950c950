"""The kinds of training step, and the activations that a step keeps for its backward pass. It imports no torch."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


class StepKind(Enum):
    """The passes with gradients that differ in their memory. An HPO step may have both of HPO's kinds, in turn."""

    FRAME = "SFT on single frames"
    PHOTO_CLIP = "SFT on still clips"
    OWN_CLIP = "HPO's losses on single clips"
    PAIR = "HPO's preference pairs"

    @property
    def stage(self) -> str:
        """The stage to which the step belongs: "sft" or "hpo"."""
        return "sft" if self in (StepKind.FRAME, StepKind.PHOTO_CLIP) else "hpo"


@dataclass(frozen=True)
class KeptBlocks:
    """How many blocks keep activations, instead of recomputing them. Both numbers count from the last block.

    The backward pass frees the last blocks first, so their memory is free again when the others are recomputed.

    Attributes:
        attention: the blocks that keep at least their attention's result.
        whole: those among them that keep everything.
        skips_offloading: whether the step fits the GPU without `memory.offload_activations`.
    """

    attention: int = 0
    whole: int = 0
    skips_offloading: bool = False
