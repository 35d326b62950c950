"""Keeps earlier releases' functions for the reference loss. New code uses `magicid.training.losses.reference`.

This loss, whose weight is `hpo.hold`, keeps the trained adapter's predictions close to those of the frozen reference
adapter. Motion guidance changes that target to restore the base model's motion.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, cast

import torch
from torch import Tensor

from magicid import recipe
from magicid.models.backbones.base import TextEmbeddings, VideoBackbone
from magicid.training.engine import Engine
from magicid.training.losses.base import TrainingContext
from magicid.training.losses.clip_loss import ClipLosses
from magicid.training.losses.reference import ReferenceLoss
from magicid.training.own_clips import OwnClip
from magicid.training.pairs import Visit

__all__ = ["Hold", "PromptedClip", "hold_gradients", "predict"]


class PromptedClip(Protocol):
    """A clip of the reference adapter, such as an `OwnClip`."""

    @property
    def latents(self) -> Tensor:
        """The float32 latents (C, F, H, W)."""

    @property
    def text(self) -> TextEmbeddings:
        """The embeddings of its prompt, with batch size 1."""


@dataclass(frozen=True)
class Hold:
    """The inputs of the reference loss.

    Attributes:
        clips: the reference adapter's clips by id.
        frame_step: the video frames per latent frame.
        motion_weight: the weight of the motion guidance. With 0, the base model is not run.
    """

    clips: Mapping[str, PromptedClip]
    frame_step: int
    motion_weight: float = 0.0

    @property
    def own_clips(self) -> Mapping[str, OwnClip]:
        """The clips for a `ReferenceLoss` that reads no landmarks."""
        return cast("Mapping[str, OwnClip]", self.clips)


def predict(
    engine: Engine,
    backbone: VideoBackbone,
    hold: Hold,
    visits: Sequence[Visit],
    settings: recipe.Hpo,
    levels: tuple[float, float],
    shift: float,
    guidance_scale: float,
) -> tuple[Tensor, Tensor]:
    """Noise the first `settings.face_frames` frames of B clips of one shape, and run the trained adapter on them.

    Args:
        levels, shift: the range and the shift of the noise levels.

    Returns:
        The predicted clean latents (B, C, F, H, W) and the unweighted reference loss (B,). Both carry a gradient.
    """
    loss = ReferenceLoss(settings.hold, hold.motion_weight)
    context = TrainingContext(engine, backbone, settings, recipe.Trainer(shift=shift), guidance_scale)
    batch, prediction = ClipLosses([loss], hold.own_clips, hold.frame_step, levels).predict(context, visits)
    return prediction.clean, loss(batch, prediction)[0]


def hold_gradients(
    engine: Engine,
    backbone: VideoBackbone,
    hold: Hold,
    part: Sequence[tuple[Visit, float]],
    settings: recipe.Hpo,
    trainer: recipe.Trainer,
    guidance_scale: float,
) -> Tensor:
    """Accumulate the gradient of the reference loss alone, for a micro-batch to which no face-identity loss applies.

    `part` lists the clips with their loss weights. Returns the loss's weighted sum, as a float64 CPU tensor (1,).
    """
    losses = [ReferenceLoss(settings.hold, hold.motion_weight)]
    term = ClipLosses(losses, hold.own_clips, hold.frame_step, trainer.noise_range)
    sums = term.backward(TrainingContext(engine, backbone, settings, trainer, guidance_scale), part)
    return torch.tensor(list(sums.values()), dtype=torch.float64)
