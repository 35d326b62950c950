"""The reference loss, which ties the adapter to its reference on its own clips, and restores the base model's motion.

The loss is the mean squared difference between the trained adapter's velocity and a target. Without motion guidance,
the target is the frozen reference's velocity, which has already lost motion during SFT. With it, the target is

    reference + weight * (difference - mean of the difference over the frames),    difference = base model - reference.

The part of the difference that all frames share is mostly the person's appearance, so it is left out. The rest is
mostly the motion that SFT suppressed. The guidance costs one forward pass without gradients and needs no second prompt.
`magicid.adapters.retention` derives each person's weight from the motion that they lost.
"""

from __future__ import annotations

from torch import Tensor

from magicid.training.lora import BASE, REFERENCE
from magicid.training.loss import velocity_error
from magicid.training.losses.clip_loss import ClipBatch, ClipLoss, Prediction


class ReferenceLoss(ClipLoss):
    """The squared distance from the reference's guided velocity. Its log column is `held`.

    Args:
        weight: the recipe's `hpo.hold`.
        motion_weight: the weight of the motion guidance, or None if the recipe has none. With 0, the base model is
            not run, but the loss still stabilizes the preference loss where no other clip loss applies.
    """

    is_velocity_error = True

    def __init__(self, weight: float, motion_weight: float | None) -> None:
        self.weight = weight
        self.motion_weight = motion_weight
        self.frozen_models = (REFERENCE, BASE) if motion_weight else (REFERENCE,)
        self.needs_other_loss = motion_weight is None

    def __call__(self, batch: ClipBatch, prediction: Prediction) -> tuple[Tensor, dict[str, Tensor]]:
        """Return each clip's mean squared distance (B,), as the loss and as its metric."""
        target = prediction.frozen[REFERENCE]
        if self.motion_weight:
            target = guided_target(target, prediction.frozen[BASE], self.motion_weight)
        distance = velocity_error(prediction.velocity, target)
        return distance, {"held": distance}


def guided_target(reference_BCFHW: Tensor, base_BCFHW: Tensor, weight: float) -> Tensor:
    """Move the reference's velocity toward the base model's, without changing its mean over the frames."""
    difference = base_BCFHW - reference_BCFHW
    return reference_BCFHW + weight * (difference - difference.mean(dim=2, keepdim=True))
