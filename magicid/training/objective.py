"""Builds the losses of preference optimization (HPO): a DPO loss on pairs of clips, and losses on single clips.

In the recipe, `hpo.likeness` weights the face-identity loss. `hpo.hold` weights the loss that keeps the adapter close
to its frozen starting point, and `hpo.motion_guidance` shifts that loss's target to restore the base model's motion.

To add a loss on single clips, subclass `ClipLoss` in `losses/`, and list it in `losses/registry.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache

from magicid.training.losses.base import TrainingContext
from magicid.training.losses.clip_loss import ClipLosses
from magicid.training.losses.interface import RoundData
from magicid.training.losses.preference import Pairs
from magicid.training.losses.registry import decodes_faces, enabled_losses

__all__ = ["Objective", "RoundData", "build_objective"]


@dataclass(frozen=True)
class Objective:
    """The pairs of the preference loss, and the losses on single clips.

    Attributes:
        hashed_inputs: the losses' inputs from outside the recipe, which must be unchanged when a checkpoint resumes.
    """

    pairs: Pairs
    clip_losses: ClipLosses
    hashed_inputs: Mapping[str, object]


def build_objective(context: TrainingContext, data: RoundData) -> Objective:
    """Return the losses that the recipe's `hpo` section turns on."""
    hpo = context.settings
    if decodes_faces(hpo):
        data = replace(data, load_face=cache(data.load_face))
    losses = [loss for kind in enabled_losses(hpo) if data.clips and (loss := kind.build(hpo, data))]
    hashed_inputs: dict[str, object] = {}  # Stored checkpoints fix its keys.
    if data.clips and hpo.likeness:
        hashed_inputs["followed"] = list(data.clips)
    if is_guided := bool(data.clips and hpo.hold and hpo.motion_guidance):
        hashed_inputs["hold"] = [list(data.clips), data.motion_weight]
    neutral_text = data.neutral_text if is_guided and data.motion_weight and hpo.prompt_contrast else None
    clip_losses = ClipLosses(losses, data.clips, data.frame_step, context.trainer.noise_range, neutral_text)
    return Objective(data.pairs, clip_losses, hashed_inputs)
