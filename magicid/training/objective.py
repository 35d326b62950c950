"""Builds the list of HPO's losses for the job, the laboratory and the rehearsal.

To add a loss on single clips, subclass `ClipLoss` in `losses/`, and append it to the list in `build_objective`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from torch import Tensor

from magicid.backbones.base import TextEmbeddings
from magicid.rewards.likeness import Likeness
from magicid.training.losses.base import TrainingContext
from magicid.training.losses.clip_loss import ClipLoss, ClipLosses
from magicid.training.losses.face_identity import FaceIdentityLoss
from magicid.training.losses.preference import Pairs
from magicid.training.losses.reference import ReferenceLoss, fast_clip_factors
from magicid.training.own_clips import OwnClip


@dataclass(frozen=True)
class RoundData:
    """The data of one person's HPO round.

    Attributes:
        clips: the reference adapter's clips that show a face, by id.
        frame_step: the video frames per latent frame.
        load_face: returns the face scorer and the person's unit embedding (D,). Only the face-identity loss calls it.
        motion_weight: the person's weight of the motion guidance, from `magicid.method.retention`.
        neutral_text: the embeddings of `NEUTRAL_PROMPT`, without which `hpo.prompt_contrast` has no effect.
    """

    pairs: Pairs
    clips: Mapping[str, OwnClip]
    frame_step: int
    load_face: Callable[[], tuple[Likeness, Tensor]]
    motion_weight: float
    neutral_text: TextEmbeddings | None = None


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
    losses: list[ClipLoss] = []
    hashed_inputs: dict[str, object] = {}  # Stored checkpoints fix its keys.
    if data.clips and hpo.likeness:
        losses.append(FaceIdentityLoss(hpo.likeness, *data.load_face(), hpo.seed, hpo.face_max_noise))
        hashed_inputs["followed"] = list(data.clips)
    is_guided = bool(data.clips and hpo.hold and hpo.motion_guidance)
    motion_weight = data.motion_weight if is_guided else None
    clip_factors = fast_clip_factors(data.clips) if motion_weight and hpo.spare_fast_clips else None
    losses.append(ReferenceLoss(hpo.hold, motion_weight, hpo.prompt_contrast, clip_factors))
    if is_guided:
        hashed_inputs["hold"] = [list(data.clips), data.motion_weight]
    neutral_text = data.neutral_text if motion_weight and hpo.prompt_contrast else None
    clip_losses = ClipLosses(losses, data.clips, data.frame_step, context.trainer.noise_range, neutral_text)
    return Objective(data.pairs, clip_losses, hashed_inputs)
