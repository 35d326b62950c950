"""Estimates the time in which the host runs a pass's Python and queues its kernels.

That time depends on the number of blocks, but not on the clip's size or the GPU. The GPU computes meanwhile, so a pass
takes the longer of the two times.
"""

from __future__ import annotations

from dataclasses import dataclass

from magicid.operations.planning.costs import Costs
from magicid.training.step_kinds import StepKind
from magicid.video_models.base import Flops

# The CPU seconds for each block of Wan, measured on an AMD EPYC by benchmarks/bench_host_steps.py.
_FORWARD_S = 0.0013  # a pass without gradients
_TRAINING_S = 0.0050  # a forward and a backward pass, with the update of the LoRA
_CHECKPOINTING_S = 0.0043  # added by gradient checkpointing
_SLOWER_HOST = 2.5  # assumed, because a busy 2.0 GHz core took about this much longer for an SFT step


@dataclass(frozen=True)
class HostWork:
    """The host's work for a stage's passes over clips of one length.

    Attributes:
        share: these passes' fraction of the stage's FLOPs.
        is_single_frame: whether they run on single frames, which no token group splits.
    """

    seconds: float
    share: float
    is_single_frame: bool = False


class HostSeconds(Costs):
    """Reuses the formulas of `Costs` to count the host's seconds. All of its `Flops` values are therefore seconds."""

    def forward(self, frames: int = 0) -> Flops:
        """Count the seconds of one pass, whatever the clip's length is."""
        return Flops(linear=self._in_all_blocks(_FORWARD_S), attention=0.0)

    def _training_pass(self, kind: StepKind) -> float:
        return self._in_all_blocks(_TRAINING_S + _CHECKPOINTING_S * self.recomputed_shares(kind)[0])

    def _in_all_blocks(self, seconds: float) -> float:
        return _SLOWER_HOST * self.sizes.blocks * seconds
