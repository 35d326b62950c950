"""The loss of masked SFT, which reconstructs the person and preserves the base model's prediction around them.

For a mask w from 0 to 1, the loss of a photo is

    mean(w * |velocity - photo's velocity|^2 + PRIOR_WEIGHT * (1 - w) * |velocity - base model's velocity|^2) / mean(w).

The division gives a distant person the same weight as a close-up.
"""

from __future__ import annotations

from torch import Tensor

from magicid.models.backbones.base import TextEmbeddings, VideoBackbone, add_noise, velocity_target
from magicid.training.engine import Engine
from magicid.training.lora import BASE

# An unconstrained background gets halos. This term is divided by the person's area, not by the background's.
PRIOR_WEIGHT = 0.5
_MIN_AREA = 0.1  # limits the weight of a photo with a tiny mask


def masked_errors(
    engine: Engine,
    backbone: VideoBackbone,
    clean: Tensor,
    noise: Tensor,
    sigma: Tensor,
    text: TextEmbeddings,
    guidance_scale: float,
    masks: Tensor,
) -> Tensor:
    """Noise the photos' latents, run the base model and the trained adapter, and return each photo's loss (B,).

    `clean` and `noise` have shape (B, C, F, H, W), `sigma` (B,) and `masks` (B, 1, 1, H, W).
    """
    inputs = (add_noise(clean, noise, sigma), sigma, text, guidance_scale)
    with engine.autocast():
        with engine.frozen_adapter(BASE):
            base = backbone.predict_velocity(*inputs).float()
        velocity = backbone.predict_velocity(*inputs).float()
    on_person = masks * (velocity - velocity_target(clean, noise)).square()
    elsewhere = (1 - masks) * (velocity - base).square()
    return (on_person + PRIOR_WEIGHT * elsewhere).flatten(1).mean(1) / masks.flatten(1).mean(1).clamp(min=_MIN_AREA)
