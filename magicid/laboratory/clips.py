"""Generates clips for experiments with the base model or one adapter, in the same way as a training run does."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from magicid.clips.mp4 import inflate_photo, pan_photo
from magicid.laboratory.tokens import TOKENS, with_tokens
from magicid.models.backbones.base import Steers, TextEmbeddings
from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.training.lora import LoraState


class Sampler:
    """Generates, encodes and decodes clips with a backbone that is used only for inference.

    Like a job, it generates one clip at a time, because a batch is rounded differently and changes a few pixels.
    """

    def __init__(self, backbone: PipelineBackbone) -> None:
        self.backbone = backbone

    def text(self, prompt: str) -> TextEmbeddings:
        """Return the text embeddings of one prompt."""
        return self.backbone.encode_prompts([prompt])

    def sample(
        self,
        adapter: LoraState | None,
        prompts: Sequence[str],
        seeds: Sequence[int],
        steering: Sequence[Steers] = (),
        **changes: int | None,
    ) -> Tensor:
        """Generate one clip per prompt and seed, and return the float32 latents (N, C, F, H, W).

        Args:
            adapter: LoRA weights, the learned text tokens of the MagicMe baseline, or None for the base model.
            steering: One object per clip that guides sampling toward the person's face. An empty sequence disables this
                guidance.
            changes: Overrides of the recipe's sampling settings, such as `frames` or `steps`. None values are ignored.
        """
        texts = [self.text(prompt) for prompt in prompts]
        if adapter and TOKENS in adapter:
            texts = [with_tokens(text, adapter[TOKENS]) for text in texts]
            adapter = None
        self.backbone.load_adapter(adapter and self.backbone.lora_state_dict(adapter))
        backbone = self.backbone.with_sampling(**{key: value for key, value in changes.items() if value is not None})
        clips = enumerate(zip(texts, seeds, strict=True))
        return torch.cat(
            [backbone.sample_text(text, [seed], steering=steering[i : i + 1]) for i, (text, seed) in clips]
        )

    def decode(self, latents: Tensor) -> NDArray[np.uint8]:
        """Decode latents into uint8 RGB clips (N, F, H, W, 3)."""
        return np.concatenate([self.backbone.decode(part) for part in latents.split(1)])

    def static(self, photos: NDArray[np.uint8]) -> Tensor:
        """Repeat each of P photos as a still clip, and return the clips' latents (P, C, F, H, W)."""
        sampling = self.backbone.recipe.sampling
        inflated = np.stack(
            [inflate_photo(photo, sampling.frames, sampling.height, sampling.width) for photo in photos]
        )
        return self.backbone.encode_video(inflated)

    def moving(self, photos: NDArray[np.uint8], copies: int) -> Tensor:
        """Turn each of P photos into `copies` clips by panning, rotating and zooming, and return their latents.

        The result has shape (P * copies, C, F, H, W).
        """
        sampling = self.backbone.recipe.sampling
        clips = [
            pan_photo(
                photo, sampling.frames, sampling.height, sampling.width, seed=_moving_seed(photo_index, copy_index)
            )
            for photo_index, photo in enumerate(photos)
            for copy_index in range(copies)
        ]
        return self.backbone.encode_video(np.stack(clips))


def _moving_seed(photo: int, copy: int) -> int:
    """Return the seed of the camera path for one moving copy of a photo."""
    return 1000 * photo + copy
