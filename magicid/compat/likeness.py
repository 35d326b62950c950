"""Keeps earlier releases' face-identity loss functions. New code uses `magicid.training.losses.face_identity`.

This loss backpropagates a face recogniser's similarity to the person through the VAE.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from magicid import recipe
from magicid.models.backbones.base import VideoBackbone
from magicid.recipe.training import FACE_MAX_NOISE
from magicid.rewards.likeness import Likeness
from magicid.training.engine import Engine
from magicid.training.losses.base import TrainingContext
from magicid.training.losses.clip_loss import ClipLosses
from magicid.training.losses.face_identity import FaceIdentityLoss
from magicid.training.losses.face_loss import noise_with_faces
from magicid.training.losses.reference import ReferenceLoss
from magicid.training.own_clips import OwnClip
from magicid.training.pairs import Visit

__all__ = ["Followed", "Likeness", "OwnClip", "levels_with_faces", "likeness_gradients", "with_decodable_faces"]


@dataclass(frozen=True)
class Followed:
    """The inputs of the face-identity loss: the face scorer, the person's clips and the person's face embedding."""

    likeness: Likeness
    clips: Mapping[str, OwnClip]
    person: Tensor  # unit embedding (D,)


def with_decodable_faces(followed: Followed) -> Followed | None:
    """Leave out the clips whose faces cannot be decoded within the memory limit. Return None if no clip remains.

    Raises:
        StorageError: a clip cannot be read.
    """
    clips = FaceIdentityLoss(1.0, followed.likeness, followed.person).usable_clips(followed.clips)
    return replace(followed, clips=clips) if clips else None


def levels_with_faces(trainer: recipe.Trainer) -> tuple[float, float] | None:
    """Return the part of `trainer.noise_range` in which the predicted clip shows a recognisable face.

    Noise levels above `MOST_NOISE` are cut off. The result is None if the remaining range is at most 0.1 wide.
    """
    return noise_with_faces(trainer.noise_range, FACE_MAX_NOISE)


def likeness_gradients(
    engine: Engine,
    backbone: VideoBackbone,
    followed: Followed,
    part: Sequence[tuple[Visit, float]],
    settings: recipe.Hpo,
    levels: tuple[float, float],
    shift: float,
    guidance_scale: float,
    motion_weight: float = 0.0,
) -> Tensor:
    """Accumulate the gradient of the face-identity loss for one micro-batch in the engine.

    Args:
        followed: the face scorer, the person's clips and the person's face embedding.
        part: the clips of the micro-batch, each with its loss weight. All clips must have the same shape.
        levels, shift: the range and the shift of the noise levels.
        motion_weight: the weight of the motion guidance in the reference loss.

    Returns:
        Two weighted sums over the clips, as a float64 CPU tensor: the face similarity (cosine), and the reference loss.

    Raises:
        TrainingError: a clip has no face that can be decoded within the memory limit. Filter the clips with
            `with_decodable_faces` first.
    """
    losses = [
        FaceIdentityLoss(settings.likeness, followed.likeness, followed.person, settings.seed),
        ReferenceLoss(settings.hold, motion_weight),
    ]
    context = TrainingContext(engine, backbone, settings, recipe.Trainer(shift=shift), guidance_scale)
    sums = ClipLosses(losses, followed.clips, followed.likeness.temporal, levels).backward(context, part)
    return torch.tensor(list(sums.values()), dtype=torch.float64)
