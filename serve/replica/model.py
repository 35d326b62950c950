"""The part of a replica's work that can be shared between GPUs: transformer passes and decoding."""

from __future__ import annotations

import numpy as np
from torch import Tensor

from magicid.backbones import faster
from magicid.backbones.denoising import ForwardPass
from magicid.backbones.mixed_lora import MixedLora
from magicid.backbones.pipeline import PipelineBackbone
from magicid.backbones.token_parallel import group_of


class LocalModel:
    """Runs the transformer and the decoder on this process's device. `BatchSampler` describes the arguments."""

    def __init__(self, backbone: PipelineBackbone, compiler: str = "") -> None:
        self.backbone = backbone
        # Wrap every linear layer, because imported adapters target more layers than the recipe does.
        self.lora = MixedLora(
            backbone.transformer,
            ".*",
            keep_ranks=bool(compiler) or backbone.recipe.backbone.compile,
            text_layers=backbone.model.text_layers,
        )
        if compiler and group_of(backbone.transformer).size > 1:  # The split adds hooks around the blocks in each pass.
            for expert in backbone.model.experts:
                faster.compile_blocks(getattr(backbone.pipeline, expert), compiler)
        elif compiler:
            backbone.transformer.compile(backend=compiler)

    def forward(self, batch: ForwardPass) -> Tensor:
        """Return the float32 velocity (B, C, F, H, W) of one transformer pass."""
        return batch.run(self.backbone, self.lora)

    def decode(self, latents_BCFHW: Tensor) -> np.ndarray:
        """Decode latents as uint8 RGB clips (B, F, H, W, 3). Raises GenerationError if they are not finite."""
        return self.backbone.decode(latents_BCFHW)

    def clear_adapters(self) -> None:
        """Remove all copies of adapters. Later passes copy the ones that they need again. Call this between passes."""
        self.lora.clear()
