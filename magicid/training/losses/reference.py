"""The reference loss, which ties the adapter to its reference on its own clips, and restores the base model's motion.

The reference is a frozen copy of the LoRA from which the current round of preference optimization started. That LoRA
went through supervised fine-tuning (SFT) on motionless photos.

The loss is the mean squared difference between the trained adapter's velocity and a target. Without motion guidance,
the target is the frozen reference's velocity, which has already lost motion during SFT. With it, the target is

    reference + weight * (difference - mean of the difference over the frames).

The part of the difference that all frames share is appearance, so it is left out. The difference mixes two estimates of
the lost motion, each of which costs one forward pass without gradients:

- The base model minus the reference is smooth, but contains a stranger's hair and skin wherever the head moves far.
- The reference's velocity with the prompt's action minus that without it contains no stranger, but adds jitter.

`magicid.method.retention` derives each person's weight from the motion that they lost.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median
from typing import TYPE_CHECKING, Self

from magicid.training.losses.interface import ClipBatch, ClipLoss, Prediction, RoundData

if TYPE_CHECKING:
    from torch import Tensor

    from magicid.recipe import Hpo
    from magicid.training.own_clips import OwnClip


class ReferenceLoss(ClipLoss):
    """The squared distance from the reference's guided velocity. Its log column is `held`.

    Args:
        weight: the recipe's `hpo.hold`.
        motion_weight: the weight of the motion guidance, or None if the recipe has none. With 0, the base model is
            not run, but the loss still stabilizes the preference loss where no other clip loss applies.
        prompt_contrast: the recipe's `hpo.prompt_contrast`. It applies if the prediction has a `neutral` velocity.
        clip_factors: multipliers of `motion_weight` by clip id, such as those of `fast_clip_factors`. The default is 1.
    """

    key = "hold"
    title = "reference loss"
    column = "held"
    is_velocity_error = True

    def __init__(
        self,
        weight: float,
        motion_weight: float | None,
        prompt_contrast: float = 0.0,
        clip_factors: Mapping[str, float] | None = None,
    ) -> None:
        self.weight = weight
        self.motion_weight = motion_weight
        self.prompt_contrast = prompt_contrast
        self.clip_factors = clip_factors or {}
        self.frozen_models = ("reference", "base") if motion_weight else ("reference",)
        self.needs_other_loss = motion_weight is None

    @classmethod
    def build(cls, hpo: Hpo, data: RoundData) -> Self:
        """Create the loss with the person's weight of the motion guidance."""
        motion_weight = data.motion_weight if hpo.motion_guidance else None
        factors = (
            fast_clip_factors(data.clips, data.sparing_exponent) if motion_weight and hpo.spare_fast_clips else None
        )
        return cls(hpo.hold, motion_weight, hpo.prompt_contrast, factors)

    @classmethod
    def planned_passes(cls, hpo: Hpo) -> set[str]:
        """Name the passes of a person who needs the motion guidance."""
        if not hpo.motion_guidance:
            return {"reference"}
        return {"reference", "base", "neutral"} if hpo.prompt_contrast else {"reference", "base"}

    @classmethod
    def planned_experts(cls, hpo: Hpo, experts: int) -> int:
        """Return `experts` with motion guidance, and 0 if the loss only restrains the others."""
        return experts if hpo.motion_guidance else 0

    def __call__(self, batch: ClipBatch, prediction: Prediction) -> tuple[Tensor, dict[str, Tensor]]:
        """Return each clip's mean squared distance (B,), as the loss and as its metric."""
        from magicid.training.loss import velocity_error

        target = prediction.frozen["reference"]
        if self.motion_weight:
            guide = prediction.frozen["base"]
            if prediction.neutral is not None:
                guide = guide.lerp(2 * target - prediction.neutral, self.prompt_contrast)
            weights = [self.motion_weight * self.clip_factors.get(visit.pair_id, 1.0) for visit in batch.visits]
            target = guided_target(target, guide, target.new_tensor(weights).view(-1, 1, 1, 1, 1))
        distance = velocity_error(prediction.velocity, target)
        return distance, {self.column: distance}


def guided_target(reference_BCFHW: Tensor, base_BCFHW: Tensor, weight: float | Tensor) -> Tensor:
    """Move the reference's velocity toward a guide, such as the base model's, but keep its mean over the frames."""
    difference = base_BCFHW - reference_BCFHW
    return reference_BCFHW + weight * (difference - difference.mean(dim=2, keepdim=True))


def fast_clip_factors(clips: Mapping[str, OwnClip], exponent: float = 1.0) -> dict[str, float]:
    """Return a factor below 1 for each clip whose latents vary more over time than those of the median clip.

    The mean over the frames removes appearance only where the picture stays in place. The appearance that remains grows
    with the variance over time, so the factor is the median variance divided by the clip's own, raised to `exponent`.
    This also weakens the guidance for camera moves and cuts.
    """
    # A causal VAE encodes the first frame differently from the others, even in a still clip.
    later_frames = {name: clip.latents[:, 1:] for name, clip in clips.items() if clip.latents.shape[1] > 2}
    variances = {name: latents.double().var(dim=1).mean().item() for name, latents in later_frames.items()}
    typical = median(variances.values()) if variances else 0.0
    return {name: (typical / variance) ** exponent for name, variance in variances.items() if variance > typical}
