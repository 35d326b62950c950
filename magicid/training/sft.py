"""Supervised fine-tuning (SFT), which trains a LoRA to reconstruct the reference photos as static clips.

The paper trains on whole photos for 1000 steps. With masks, the photo is the target only on the person, and the base
model's prediction is the target elsewhere, so that the adapter does not learn the photos' background.
"""

from __future__ import annotations

import io
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
import torch
from PIL import Image
from torch import Tensor
from torch.nn import functional as F

from magicid import recipe
from magicid.errors import TrainingError
from magicid.models.backbones.base import TextEmbeddings, VideoBackbone, stack_text
from magicid.models.backbones.token_parallel import unsplit
from magicid.recipe.hashing import Hash
from magicid.storage import join, read_bytes, sha256_bytes, sha256_json
from magicid.training.checkpoint import CheckpointStore
from magicid.training.engine import Engine
from magicid.training.loop import (
    SPEED_COLUMN,
    LogRow,
    Progress,
    TrainingResult,
    hashed_noise_settings,
    to_device,
    velocity_errors,
)
from magicid.training.losses.masked_reconstruction import masked_errors
from magicid.training.pairs import Visit, first_frames, read_latents, read_text, sample_batch_noise, visits_of_step
from magicid.training.step_kinds import StepKind
from magicid.video_models.base import VideoModel

K = TypeVar("K")


def train_sft(
    engine: Engine,
    backbone: VideoBackbone,
    clips: Mapping[str, Tensor],
    texts: Mapping[str, TextEmbeddings],
    settings: recipe.Sft,
    trainer: recipe.Trainer,
    checkpoints: CheckpointStore | None = None,
    *,
    masks: Mapping[str, Tensor] | None = None,
    on_log: Callable[[LogRow], None] = lambda row: None,
    on_step: Callable[[int], None] = lambda step: None,
    on_start: Callable[[], None] = lambda: None,
) -> TrainingResult:
    """Train a new LoRA to generate each photo's static clip from its caption, with the flow-matching loss.

    All workers must call this function with the same arguments. Up to rounding, the result does not depend on the
    number of workers.

    Args:
        clips: the latents (C, F, H, W) of each photo, keyed by clip id. H and W may differ between photos.
        texts: the caption embeddings, keyed by clip id, with batch dimension 1.
        masks: the photos' weights (height, width) from 0 to 1, keyed by clip id, at any resolution. A photo without a
            mask is learned whole.
        on_log: called on rank 0 with a log row every `trainer.log_every` steps.
        on_step: called on every worker after each step, with the number of steps done.
        on_start: called on every worker while the LoRA is untrained, and therefore not if the training resumes.

    Raises:
        NonFiniteLossError: a loss or gradient is not finite. All workers raise it, and the last checkpoint is kept.
        TrainingError: there are no clips, a checkpoint has different settings, or no gradient reaches the adapter.
    """
    if not clips:
        raise TrainingError("there are no photo clips to train on", "check the identity's photos")
    masks = {name: _latent_mask(masks.get(name), latents) for name, latents in clips.items()} if masks else {}
    settings_sha256 = _settings_sha256(settings, trainer, clips, texts, masks)
    progress = Progress(engine, checkpoints, trainer, settings.seed, settings_sha256)
    start = progress.start_or_resume(
        None, learning_rate=settings.learning_rate, weight_decay=settings.weight_decay, max_grad_norm=1.0
    )
    if start == 0:
        on_start()
    examples = _Examples(engine, backbone, clips, texts, masks, settings, trainer)
    with progress.saving_in_background():
        for step in range(start, settings.steps):
            started = time.perf_counter()
            batch = batch_of_step(list(clips), settings, step)
            single_frames = _has_single_frames(settings, step)
            # A single frame has too few tokens to gain from splitting them, so the workers divide the batch instead.
            with (
                unsplit(engine.transformer) if single_frames else nullcontext(),
                engine.blocks.in_step(StepKind.FRAME if single_frames else StepKind.PHOTO_CLIP),
            ):
                loss_sum = torch.zeros(1, dtype=torch.float64, device=engine.device)
                for micro_batch in progress.local_micro_batches(batch, lambda visit: clips[visit.pair_id].shape):
                    loss_sum += examples.accumulate(micro_batch, step)
                (mean,) = progress.all_reduce_metrics(loss_sum / settings.batch_size, step).tolist()
            norm = engine.step()
            row = {"loss": mean, "gradient_norm": norm, SPEED_COLUMN: 1 / (time.perf_counter() - started)}
            progress.log_and_checkpoint(step + 1, settings.steps, row, on_log)
            on_step(step + 1)
    return progress.result(settings.steps)


@dataclass
class _Examples:
    """Computes the gradients of a person's photos. `train_sft` describes the attributes."""

    engine: Engine
    backbone: VideoBackbone
    clips: Mapping[str, Tensor]
    texts: Mapping[str, TextEmbeddings]
    masks: Mapping[str, Tensor]
    settings: recipe.Sft
    trainer: recipe.Trainer

    def __post_init__(self) -> None:
        self.texts = {name: to_device(self.texts[name], self.engine.device) for name in self.clips}

    def accumulate(self, micro_batch: Sequence[tuple[Visit, float]], step: int) -> Tensor:
        """Add the gradient of weighted photos of one shape to the engine, and return their summed loss as a tensor."""
        engine = self.engine
        settings = self.settings
        names = [visit.pair_id for visit, _ in micro_batch]
        latents = shown_in_step({name: self.clips[name] for name in names}, settings, step)
        clean = torch.stack([latents[name].float() for name in names])
        keys = [(visit.pair_id, visit.number) for visit, _ in micro_batch]
        shift = (is_picture_step(settings, step) and settings.picture_shift) or self.trainer.shift
        drawn = sample_batch_noise(settings.seed, keys, clean.shape[1:], shift, self.trainer.noise_range)
        weights = torch.tensor([weight for _, weight in micro_batch])
        weights, clean, noise, sigma = map(self._to_device, (weights, clean, drawn.noise, drawn.sigma))
        captions = stack_text([self.texts[name] for name in names])
        inputs = (engine, self.backbone, clean, noise, sigma, captions, settings.guidance_scale)
        if self.masks:  # also for a whole photo, because ZeRO-3 needs the same passes on all workers
            errors = masked_errors(*inputs, self._to_device(torch.stack([self.masks[name] for name in names])))
        else:
            errors = velocity_errors(*inputs)
        loss = (errors * weights).sum()
        engine.backward(loss, engine.world_size / settings.batch_size)
        return loss.detach()

    def _to_device(self, tensor: Tensor) -> Tensor:
        return tensor.to(self.engine.device, non_blocking=True)  # A blocking copy would wait for the GPU.


def read_examples(
    run: str, examples: Iterable[Mapping[str, Any]], settings: recipe.Sft, frame_step: int = VideoModel.frame_step
) -> tuple[dict[str, Tensor], dict[str, TextEmbeddings]]:
    """Read a person's photo clips from a run directory, and return the `clips` and `texts` for `train_sft`.

    Both are sorted by clip id, because their order decides the batches.

    Args:
        examples: the `clip_id`, `latents_uri` and `text_uri` of each photo clip.
        frame_step: the video model's frames per latent frame.

    Raises:
        StorageError: a file cannot be read.
    """
    clips = {}
    texts = {}
    for example in sorted(examples, key=lambda example: example["clip_id"]):
        clips[example["clip_id"]] = first_frames(read_latents(run, example["latents_uri"]), settings.frames, frame_step)
        texts[example["clip_id"]] = read_text(run, example["text_uri"])
    return clips, texts


def read_masks(run: str, examples: Iterable[Mapping[str, Any]]) -> dict[str, Tensor]:
    """Return the `masks` for `train_sft`, from the examples that have a `mask_uri`. Raises StorageError."""
    masks = {}
    for example in examples:
        if uri := example.get("mask_uri"):
            with Image.open(io.BytesIO(read_bytes(join(run, uri)))) as image:
                masks[example["clip_id"]] = torch.from_numpy(np.array(image)) / 255
    return masks


def _latent_mask(mask_HW: Tensor | None, latents_CFHW: Tensor) -> Tensor:
    """Average a mask down to the latents' size (1, 1, H, W), which depends on the VAE. None gives all ones."""
    height, width = latents_CFHW.shape[-2:]
    return F.adaptive_avg_pool2d(torch.ones(1, 1, 1, 1) if mask_HW is None else mask_HW[None, None], (height, width))


def _has_single_frames(settings: recipe.Sft, step: int) -> bool:
    return settings.trained_frames == 1 or is_picture_step(settings, step)


def is_picture_step(settings: recipe.Sft, step: int) -> bool:
    """Return whether a step (counted from 0) trains on single frames, with the noise of `picture_shift`.

    `settings.pictures` is the fraction of such steps, which are spread evenly over the training. With
    `settings.frames = 1`, all steps do.
    """
    return settings.frames == 1 or int((step + 1) * settings.pictures) > int(step * settings.pictures)


def shown_in_step(clips: Mapping[K, Tensor], settings: recipe.Sft, step: int) -> Mapping[K, Tensor]:
    """Return the latents that a step trains on: whole clips, or the first latent frame of each."""
    if _has_single_frames(settings, step):
        return {name: latents[..., :1, :, :] for name, latents in clips.items()}
    return clips


def batch_of_step(clip_ids: list[str], settings: recipe.Sft, step: int) -> list[Visit]:
    """Return the photo clips that all workers together train on at `step`."""
    return visits_of_step(clip_ids, settings.batch_size, settings.seed, step)


def _settings_sha256(
    settings: recipe.Sft,
    trainer: recipe.Trainer,
    clips: Mapping[str, Tensor],
    texts: Mapping[str, TextEmbeddings],
    masks: Mapping[str, Tensor],
) -> str:
    content = dict(clips) | {f"{clip_id}/photo mask": mask for clip_id, mask in masks.items()}
    for clip_id in clips:
        content |= {f"{clip_id}/{name}": tensor for name, tensor in texts[clip_id].items()}
    return sha256_json(
        {
            "sft": settings.hashed(Hash.CHECKPOINT),
            **hashed_noise_settings(trainer),
            "data": {name: sha256_bytes(t.float().cpu().contiguous().numpy().tobytes()) for name, t in content.items()},
        }
    )
