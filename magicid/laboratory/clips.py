"""Clips of the laboratory: sampled as the trainer's are, from the base or from one adapter."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from magicid.backbones.base import Steers, TextEmbeddings
from magicid.backbones.pipeline import PipelineBackbone
from magicid.clips.mp4 import inflate_photo, pan_photo
from magicid.laboratory.tokens import TOKENS, with_tokens
from magicid.training.lora import LoraState

_DECODED = 16  # clips at once


class Sampler:
    """Samples from a backbone that nothing trains."""

    def __init__(self, backbone: PipelineBackbone) -> None:
        self.backbone = backbone

    def text(self, prompt: str) -> TextEmbeddings:
        """Embeddings of one prompt."""
        return self.backbone.encode_prompts([prompt])

    def sample(
        self,
        adapter: LoraState | None,
        prompts: Sequence[str],
        seeds: Sequence[int],
        steering: Sequence[Steers] = (),
        **changes: int | None,
    ) -> Tensor:
        """Latents float32 (N, C, F, H, W).

        Args:
            adapter: a LoRA, or extended tokens; None: the base.
            steering: one for each clip; empty: none.
            changes: of the recipe's sampling, such as frames or steps; None: as it is.
        """
        text = self.backbone.encode_prompts(prompts)
        if adapter and TOKENS in adapter:
            text, adapter = with_tokens(text, adapter[TOKENS]), None
        self.backbone.load_adapter(adapter and self.backbone.lora_state_dict(adapter))
        changed = {key: value for key, value in changes.items() if value is not None}
        return self.backbone.with_sampling(**changed).sample_text(text, seeds, steering=steering)

    def decode(self, latents: Tensor) -> NDArray[np.uint8]:
        """uint8 RGB clips (N, F, H, W, 3)."""
        return np.concatenate([self.backbone.decode(part) for part in latents.split(_DECODED)])

    def static(self, photos: NDArray[np.uint8]) -> Tensor:
        """V_id: latents (P, C, F, H, W) of photos inflated to clips."""
        s = self.backbone.recipe.sampling
        inflated = np.stack([inflate_photo(photo, s.frames, s.height, s.width) for photo in photos])
        return self.backbone.encode_video(inflated)

    def moving(self, photos: NDArray[np.uint8], copies: int) -> Tensor:
        """Return latents (P * copies, C, F, H, W) of clips that pan, rotate and zoom across each photo."""
        sampling = self.backbone.recipe.sampling
        clips = [
            pan_photo(photo, sampling.frames, sampling.height, sampling.width, seed=1000 * photo_index + copy_index)
            for photo_index, photo in enumerate(photos)
            for copy_index in range(copies)
        ]
        return self.backbone.encode_video(np.stack(clips))
