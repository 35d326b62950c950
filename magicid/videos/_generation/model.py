"""The part of a sampler's work that can be shared between GPUs: transformer passes and decoding."""

from __future__ import annotations

import numpy as np
from torch import Tensor

from magicid.models.backbones.denoising import ForwardPass
from magicid.models.backbones.mixed_lora import MixedLora
from magicid.models.backbones.pipeline import PipelineBackbone


class LocalModel:
    """Runs the transformer and the decoder on this process's device."""

    def __init__(self, backbone: PipelineBackbone) -> None:
        self.backbone = backbone
        # Wrap every linear layer, because imported adapters target more layers than the recipe does.
        self.lora = MixedLora(
            backbone.transformer,
            ".*",
            keep_ranks=bool(backbone.recipe.backbone.compile),
            text_layers=backbone.model.text_layers,
        )

    def forward(self, batch: ForwardPass) -> Tensor:
        """Return the float32 velocity (B, C, F, H, W) of one transformer pass."""
        return batch.run(self.backbone, self.lora)

    def decode(self, latents_BCFHW: Tensor) -> np.ndarray:
        """Decode latents as uint8 RGB clips (B, F, H, W, 3). Raises GenerationError if they are not finite."""
        return self.backbone.decode(latents_BCFHW)

    def clear_adapters(self) -> None:
        """Remove all copies of adapters. Later passes copy the ones that they need again. Call this between passes."""
        self.lora.clear()
