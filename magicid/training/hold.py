"""The hold loss, which ties the adapter to its reference on its own clips, and restores the base model's motion.

The loss is the mean squared difference between the trained adapter's velocity and a target. Without motion guidance,
the target is the frozen reference's velocity, which has already lost motion during SFT. With it, the target is

    reference + weight * (difference - mean of the difference over the frames),    difference = base model - reference.

The part of the difference that all frames share is mostly the person's appearance, so it is left out. The rest is
mostly the motion that SFT suppressed. The guidance costs one forward pass without gradients and needs no second prompt.
`magicid.adapters.retention` derives each person's weight from the motion that they lost.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from magicid import recipe
from magicid.backbones.base import TextEmbeddings, VideoBackbone, add_noise, stack_text
from magicid.training.engine import Engine
from magicid.training.loop import to_device
from magicid.training.lora import BASE, REFERENCE
from magicid.training.loss import velocity_error
from magicid.training.pairs import Visit, draws, first_frames


class PromptedClip(Protocol):
    """A clip of the reference adapter, such as a `likeness.OwnClip`."""

    @property
    def latents(self) -> Tensor:
        """The float32 latents (C, F, H, W)."""

    @property
    def text(self) -> TextEmbeddings:
        """The embeddings of its prompt, with batch size 1."""


@dataclass(frozen=True)
class Hold:
    """The inputs of the hold loss.

    Attributes:
        clips: the reference adapter's clips by id.
        frame_step: the video frames per latent frame.
        motion_weight: the weight of the motion guidance. With 0, the base model is not run.
    """

    clips: Mapping[str, PromptedClip]
    frame_step: int
    motion_weight: float = 0.0


def predict(
    engine: Engine, backbone: VideoBackbone, hold: Hold, visits: Sequence[Visit], settings: recipe.Hpo,
    levels: tuple[float, float], shift: float, guidance_scale: float,
) -> tuple[Tensor, Tensor]:  # fmt: skip
    """Noise the first `settings.face_frames` frames of B clips of one shape, and run the trained adapter on them.

    Args:
        levels, shift: the range and the shift of the noise levels.

    Returns:
        The predicted clean latents (B, C, F, H, W) and the unweighted hold loss (B,). Both carry a gradient.
    """
    device, clips = engine.device, [hold.clips[visit.pair_id] for visit in visits]
    clean = torch.stack([first_frames(clip.latents, settings.face_frames, hold.frame_step) for clip in clips])
    drawn = draws(settings.seed, [(visit.pair_id, visit.number) for visit in visits], clean.shape[1:], shift, levels)
    sigma = drawn.sigma.to(device)
    noisy = add_noise(clean.to(device), drawn.noise.to(device), sigma)
    inputs = (noisy, sigma, to_device(stack_text([clip.text for clip in clips]), device), guidance_scale)
    with engine.autocast():
        with engine.frozen(REFERENCE):
            target = backbone.predict_velocity(*inputs)
        if hold.motion_weight:
            with engine.frozen(BASE):
                target = guided_target(target, backbone.predict_velocity(*inputs), hold.motion_weight)
        velocity = backbone.predict_velocity(*inputs)
    return noisy - sigma.view(-1, 1, 1, 1, 1) * velocity, velocity_error(velocity, target)


def guided_target(reference_BCFHW: Tensor, base_BCFHW: Tensor, weight: float) -> Tensor:
    """Move the reference's velocity toward the base model's, without changing its mean over the frames."""
    difference = base_BCFHW - reference_BCFHW
    return reference_BCFHW + weight * (difference - difference.mean(dim=2, keepdim=True))


def hold_gradients(
    engine: Engine, backbone: VideoBackbone, hold: Hold, part: Sequence[tuple[Visit, float]], settings: recipe.Hpo,
    trainer: recipe.Trainer, guidance_scale: float,
) -> Tensor:  # fmt: skip
    """Accumulate the gradient of the hold loss alone, for a micro-batch to which no face-identity loss applies.

    `part` lists the clips with their loss weights. Returns the loss's weighted sum, as a float64 CPU tensor (1,).
    """
    visits = [visit for visit, _ in part]
    _, distance = predict(engine, backbone, hold, visits, settings, trainer.noise_range, trainer.shift, guidance_scale)
    total = (distance * torch.tensor([weight for _, weight in part], device=engine.device)).sum()
    engine.backward(settings.hold * total, engine.world_size / settings.batch_size)
    return total.detach().double().cpu()[None]
