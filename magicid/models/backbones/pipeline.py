"""Defines `PipelineBackbone`, the common interface to all supported video models.

It samples clips of one or several people. Its other methods come from the modules `loading`, `encoding`, `sampling` and
`lora_loading`. Model-specific code is in `magicid.video_models`. Prompt encoding and LoRA loading use the diffusers
pipeline's own code, and the loop in `denoising` equals the pipeline's, so a published adapter has the same effect here
as in a plain `pipeline(...)` call. The exceptions follow the model authors' code: guidance and latents stay in float32,
and the noise levels are those of the module `scheduler`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

import numpy as np
from torch import Tensor

from magicid.errors import BackboneError
from magicid.models.backbones.base import Steers
from magicid.models.backbones.denoising import ClipState
from magicid.models.backbones.lora_loading import LoraMixin
from magicid.models.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.models.backbones.people import Origins, People, scale_for_average
from magicid.models.backbones.sampling import SamplingMixin
from magicid.models.face_detector import FaceDetector
from magicid.models.locations import resolve

__all__ = ["PipelineBackbone"]

PersonAdapter = dict[str, Tensor] | LoraWeights | None


class PipelineBackbone(SamplingMixin, LoraMixin):
    """A text-to-video model that wraps a diffusers pipeline. Create it with `magicid.models.backbones.load_backbone`.

    It is not thread-safe. `LoadedPipeline` describes its attributes.
    """

    def sample(
        self,
        prompts: Sequence[str],
        seeds: Sequence[int],
        people: Sequence[PersonAdapter] = (),
        steering: Sequence[Steers] = (),
        first_frames: Sequence[np.ndarray | None] = (),
    ) -> Tensor:
        """Sample float32 latents (B, C, F, H, W) with the recipe's sampling settings and the active adapter.

        Args:
            people: the published adapters of the people that every clip shows, from left to right. If any are given,
                they replace the active adapter, and `Recipe.width_for` determines the clips' width. None is a
                stranger, whom the base model draws. Pass `LoraWeights` if an adapter's alpha is not the recipe's.
            steering: one object per clip, such as `magicid.clips.steering.Steering`, or empty for no steering.
            first_frames: for each clip, the uint8 RGB frame (H, W, 3) with which it begins, or None.

        Raises:
            BackboneError: a prompt is not cached and the text encoders are not loaded, or `encode_first_frame` rejects
                a frame.
            PeopleNotFound: a clip shows fewer people than requested.
            ValueError: the numbers of prompts and seeds differ.
        """
        text = self.encode_prompts(prompts)
        if people:
            backbone = self.with_sampling(width=self.recipe.width_for(len(people)))
            return backbone._sample_people(backbone.start_batch(text, seeds, steering, first_frames), people)
        return self.sample_text(text, seeds, steering=steering, first_frames=first_frames)

    def _sample_people(self, clips: Sequence[ClipState], people: Sequence[PersonAdapter]) -> Tensor:
        self.load_adapter(None)
        for transformer in self._transformers(self.pipeline):
            if getattr(transformer, "peft_config", None):
                transformer.unload_lora()
        alpha = self.recipe.lora.alpha
        transformer = self.transformer
        loras = [
            LoraWeights.from_published(each, alpha, transformer) if isinstance(each, dict) else each for each in people
        ]
        for clip in clips:
            clip.loras = scale_for_average(loras)
            clip.people = self.people(len(people))
        mixed = MixedLora(transformer, ".*", text_layers=self.model.text_layers)
        try:
            return self._denoise(clips, lora=mixed)
        finally:
            mixed.remove()

    def people(self, count: int) -> People:
        """Create a tracker for `count` people in a clip of the recipe's size.

        Raises:
            BackboneError: the clip has exactly as many video tokens as there are text tokens, so the attention code
                could not distinguish them.
            RewardError: there is no face detector in the recipe's `rewards.identity`.
        """
        grid = self.token_grid()
        columns = self.recipe.backbone.person_width
        if len(grid) == self.recipe.backbone.max_sequence_length:  # Attention could not distinguish video from text.
            raise BackboneError(f"a clip of {len(grid)} tokens cannot show several people", "choose another length")
        config = self._config("transformer")
        origins = Origins.of(grid, columns // grid.pixels, config) if columns else None
        rewards = self.recipe.rewards
        threshold = self.recipe.identities.detection_threshold
        detector = _face_detector(resolve(rewards.identity), rewards.detection_size, threshold)
        return People(count, grid, lambda picture: detector.boxes(picture)[0], self.device, origins)


@lru_cache(maxsize=1)
def _face_detector(folder: Path, size: int, threshold: float) -> FaceDetector:
    return FaceDetector.from_pretrained(folder, detection_size=size, detection_threshold=threshold)
