"""Shares a replica's transformer passes and decoding between its ranks.

Only rank 0 knows about jobs, schedules and steering. Each command carries all inputs of one pass, so a cancelled video
is simply absent from the next command. Between commands, the other ranks keep nothing but adapters.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NoReturn
from weakref import WeakSet

import numpy as np
import torch
from torch import Tensor

from magicid.models.backbones import strips
from magicid.models.backbones.denoising import ForwardPass
from magicid.models.backbones.encoding import to_frames
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.models.backbones.token_parallel import split_tokens
from magicid.models.out_of_memory import explain_out_of_memory
from magicid.videos._generation.model import LocalModel
from serve.replica.ranks.channel import Channel


class Leader(LocalModel):
    """Rank 0's model. Each method also runs the `Follower` method of the same name, and may raise `RankFailure`."""

    def __init__(self, backbone: PipelineBackbone, channel: Channel) -> None:
        self._channel = channel
        self._group = split_tokens(backbone.transformer)
        # The `source` of each adapter that the followers hold. An entry vanishes when rank 0 drops the adapter.
        self._sent: WeakSet[object] = WeakSet()
        super().__init__(backbone)

    def forward(self, batch: ForwardPass) -> Tensor:
        """Split one pass by tokens. An adapter's tensors are sent only with the first pass that uses it."""
        new = {lora.source: lora for row in batch.loras for lora in row if lora.source not in self._sent}
        references = [tuple(LoraWeights({}, lora.scale, lora.source) for lora in row) for row in batch.loras]
        with (
            self._channel.command("forward", replace(batch, loras=references), list(self._sent), new),
            explain_out_of_memory("generation", self.backbone.recipe),
        ):
            self._sent.update(new)
            return super().forward(batch)

    @torch.inference_mode()
    def decode(self, latents_BCFHW: Tensor) -> np.ndarray:
        """Decode in strips if the VAE allows it, and otherwise on rank 0 alone."""
        if strips.can_decode(self.backbone, latents_BCFHW, self._group.size):
            with (
                self._channel.command("decode", latents_BCFHW),
                explain_out_of_memory("decoding", self.backbone.recipe),
            ):
                pixels = strips.decode(self.backbone, latents_BCFHW, self._group)
            if pixels.sum().isfinite():
                return to_frames(pixels)
        return super().decode(latents_BCFHW)  # This also repairs or explains a result that is not finite.

    def clear_adapters(self) -> None:
        """Remove the copies of adapters from every rank."""
        with self._channel.command("clear_adapters"):
            self._sent.clear()
            super().clear_adapters()


class Follower:
    """The model of a rank other than 0. Its backbone needs only the transformer and the VAE."""

    def __init__(self, backbone: PipelineBackbone, channel: Channel) -> None:
        self._channel = channel
        self._group = split_tokens(backbone.transformer)
        self._model = LocalModel(backbone)
        self._adapters: dict[object, LoraWeights] = {}

    @torch.inference_mode()
    def follow(self) -> NoReturn:
        """Run rank 0's commands until one raises an error, or rank 0 disconnects."""
        while True:
            with explain_out_of_memory("generation", self._model.backbone.recipe):
                name, arguments = self._channel.receive()
                getattr(self, name)(*arguments)

    def forward(self, batch: ForwardPass, kept: list[object], new: dict[object, LoraWeights]) -> None:
        """Compute this rank's tokens. The batch's LoRAs have no tensors, and refer to `kept` or `new` by `source`."""
        self._adapters = {source: self._adapters[source] for source in kept} | new
        loras = [tuple(replace(self._adapters[lora.source], scale=lora.scale) for lora in row) for row in batch.loras]
        self._model.forward(replace(batch, loras=loras))

    def decode(self, latents_BCFHW: Tensor) -> None:
        """Compute this rank's strip."""
        with explain_out_of_memory("decoding", self._model.backbone.recipe):
            strips.decode(self._model.backbone, latents_BCFHW, self._group)

    def clear_adapters(self) -> None:
        """Remove all adapters from this rank."""
        self._adapters.clear()
        self._model.clear_adapters()
