"""The forward passes that the losses on single clips share.

These losses, such as the face-identity loss, train beside the DPO loss on pairs of clips. The reference adapter is a
frozen copy of the LoRA from which the current round of preference optimization started.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from magicid.models.backbones.base import TextEmbeddings, add_noise, stack_text
from magicid.training.loop import LogRow, Progress, to_device
from magicid.training.lora import REFERENCE
from magicid.training.losses.base import TrainingContext
from magicid.training.losses.interface import ClipBatch, ClipLoss, NoiseRange, Prediction
from magicid.training.own_clips import OwnClip
from magicid.training.pairs import Visit, first_frames, sample_batch_noise, visits_of_step
from magicid.training.step_kinds import StepKind

__all__ = ["ClipBatch", "ClipLoss", "ClipLosses", "NoiseRange", "Prediction"]


@dataclass(frozen=True)
class ClipLosses:
    """The loss term that runs each model once on a batch of clips, and sums several losses on the predictions.

    Attributes:
        clips: the reference adapter's clips by id.
        frame_step: the video frames per latent frame.
        neutral_text: the embeddings of a prompt without an action, with batch size 1, if a loss needs them.
    """

    losses: Sequence[ClipLoss]
    clips: Mapping[str, OwnClip]
    frame_step: int
    noise_range: NoiseRange
    neutral_text: TextEmbeddings | None = None

    every = 1
    norm_column = "face_gradient_norm"

    def select_applicable(self) -> ClipLosses | None:
        """Load the clips, drop the losses that cannot apply, and keep the clips and noise levels that suit the others.

        Returns:
            None if nothing remains to be trained.

        Raises:
            StorageError: a clip cannot be read.
        """
        kept = replace(self, losses=[])
        for loss in self.losses:
            if not loss.weight:
                continue
            if (noise_range := loss.usable_noise(kept.noise_range)) and (clips := loss.usable_clips(kept.clips)):
                kept = replace(kept, losses=[*kept.losses, loss], clips=clips, noise_range=noise_range)
        return None if all(loss.needs_other_loss for loss in kept.losses) else replace(kept, clips=dict(kept.clips))

    def accumulate(self, context: TrainingContext, progress: Progress, number: int) -> LogRow:
        """Add the gradient of batch `number` to the engine, and return this worker's sums of the losses' metrics."""
        visits = visits_of_step(list(self.clips), context.settings.batch_size, context.settings.seed, number)
        sums: LogRow = defaultdict(float)
        for micro_batch in progress.local_micro_batches(visits, lambda visit: self.clips[visit.pair_id].latents.shape):
            with context.engine.blocks.in_step(StepKind.OWN_CLIP):
                for name, value in self.backward(context, micro_batch).items():
                    sums[name] += value
        return sums

    def backward(self, context: TrainingContext, micro_batch: Sequence[tuple[Visit, float]]) -> LogRow:
        """Add the gradient of weighted clips of one shape to the engine, and return the metrics' weighted sums."""
        engine = context.engine
        batch, prediction = self.predict(context, [visit for visit, _ in micro_batch])
        weights = torch.tensor([weight for _, weight in micro_batch], device=engine.device)
        total = torch.zeros_like(weights)
        metrics: dict[str, Tensor] = {}
        for loss in self.losses:
            value, own_metrics = loss(batch, prediction)
            total = total + loss.weight * (context.error_scale if loss.is_velocity_error else 1.0) * value
            metrics |= own_metrics
        engine.backward((total * weights).sum(), engine.world_size / context.settings.batch_size)
        sums = (torch.stack(list(metrics.values())).detach().double() * weights.double()).sum(1)
        return dict(zip(metrics, sums.tolist()))

    def predict(self, context: TrainingContext, visits: Sequence[Visit]) -> tuple[ClipBatch, Prediction]:
        """Noise clips of one shape, and run the trained adapter and the losses' frozen models on them."""
        engine = context.engine
        settings = context.settings
        device = context.engine.device
        clips = [self.clips[visit.pair_id] for visit in visits]
        clean = torch.stack([first_frames(clip.latents, settings.face_frames, self.frame_step) for clip in clips])
        keys = [(visit.pair_id, visit.number) for visit in visits]
        drawn = sample_batch_noise(settings.seed, keys, clean.shape[1:], context.trainer.shift, self.noise_range)
        sigma = drawn.sigma.to(device)
        noisy = add_noise(clean.to(device), drawn.noise.to(device), sigma)
        inputs = (noisy, sigma, to_device(stack_text([clip.text for clip in clips]), device), context.guidance_scale)
        frozen = {}
        neutral = None
        with engine.autocast():
            # The frozen models run first, while the trained adapter's activations take no memory.
            for name in dict.fromkeys(name for loss in self.losses for name in loss.frozen_models):
                with engine.frozen_adapter(name):
                    frozen[name] = context.backbone.predict_velocity(*inputs)
            if self.neutral_text is not None:
                text = to_device(stack_text([self.neutral_text] * len(clips)), device)
                with engine.frozen_adapter(REFERENCE):
                    neutral = context.backbone.predict_velocity(noisy, sigma, text, context.guidance_scale)
            velocity = context.backbone.predict_velocity(*inputs)
        prediction = Prediction(velocity, noisy - sigma.view(-1, 1, 1, 1, 1) * velocity, frozen, neutral)
        return ClipBatch(clips, visits, noisy, sigma, any(loss.needs_hair for loss in self.losses)), prediction

    def derived_metrics(self, means: LogRow) -> LogRow:
        """Return no further log columns."""
        return {}

    def may_be_flat(self, means: LogRow) -> bool:
        """Return whether all losses are velocity errors, which vanish while the prediction rounds to its target."""
        return all(loss.is_velocity_error for loss in self.losses)
