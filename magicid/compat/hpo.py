"""Keeps earlier releases' entry point of preference training (HPO). New code uses `magicid.training.hpo.optimize`."""

from __future__ import annotations

from collections.abc import Callable

from magicid import recipe
from magicid.compat.hold import Hold
from magicid.compat.likeness import Followed
from magicid.models.backbones.base import VideoBackbone
from magicid.training.checkpoint import CheckpointStore
from magicid.training.engine import Engine
from magicid.training.hpo import optimize
from magicid.training.loop import LogRow, TrainingResult
from magicid.training.lora import LoraState
from magicid.training.losses.base import TrainingContext
from magicid.training.losses.clip_loss import ClipLoss, ClipLosses
from magicid.training.losses.face_identity import FaceIdentityLoss
from magicid.training.losses.preference import Pairs
from magicid.training.losses.reference import ReferenceLoss
from magicid.training.objective import Objective

FOLLOWED = ("likeness", "held")  # the earlier name for the log columns of the face-identity and reference losses


def train_hpo(
    engine: Engine,
    backbone: VideoBackbone,
    pairs: Pairs,
    reference: LoraState,
    settings: recipe.Hpo,
    trainer: recipe.Trainer,
    guidance_scale: float,
    checkpoints: CheckpointStore | None = None,
    *,
    followed: Followed | None = None,
    hold: Hold | None = None,
    on_log: Callable[[LogRow], None] = lambda row: None,
    on_step: Callable[[int], None] = lambda step: None,
    validate: Callable[[int], None] = lambda step: None,
) -> TrainingResult:
    """Call `optimize` with the arguments of earlier releases, which choose the losses themselves.

    Args:
        followed: the inputs of the face-identity loss, or None without it.
        hold: the inputs of the motion guidance, or None without it.
    """
    hold = hold if settings.hold else None
    losses: list[ClipLoss] = [ReferenceLoss(settings.hold, hold.motion_weight if hold else None)]
    inputs: dict[str, object] = {"hold": [list(hold.clips), hold.motion_weight]} if hold else {}
    clips, frame_step = (hold.own_clips, hold.frame_step) if hold else ({}, 1)
    if followed:
        face = FaceIdentityLoss(
            settings.likeness, followed.likeness, followed.person, settings.seed, settings.face_max_noise
        )
        inputs["followed"] = list(followed.clips)
        if face.usable_noise(trainer.noise_range):
            losses = [face, *losses]
            clips = followed.clips
            frame_step = followed.likeness.temporal
    objective = Objective(pairs, ClipLosses(losses, clips, frame_step, trainer.noise_range), inputs)
    context = TrainingContext(engine, backbone, settings, trainer, guidance_scale)
    return optimize(context, objective, reference, checkpoints, on_log=on_log, on_step=on_step, validate=validate)
