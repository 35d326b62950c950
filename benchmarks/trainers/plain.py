"""A baseline training step written with diffusers and PEFT, following the Diffusion-DPO formula (arXiv 2311.12908).

The winner and loser share one forward pass. The reference is the same model with its adapter disabled.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from diffusers import WanTransformer3DModel
from torch import Tensor
from trainers.trainer import BETA, Stage, Start, Trainer, add_lora

from magicid.training.losses.preference import PairBatch


class Plain(Trainer):
    name = "diffusers and PEFT"

    def __init__(self, start: Start) -> None:
        self.transformer = WanTransformer3DModel.from_config(start.configuration)
        super().__init__(start, add_lora(self.transformer, start))

    def _errors(self, clean: Tensor, batch: PairBatch) -> Tensor:
        """Return the mean squared error of the predicted velocity for each clip."""
        repeats = len(clean) // len(batch.sigma)
        noise = batch.noise.repeat(repeats, 1, 1, 1, 1)
        sigma = batch.sigma.repeat(repeats)
        level = sigma.view(-1, 1, 1, 1, 1)
        velocity = self.transformer(
            hidden_states=(1 - level) * clean + level * noise,
            timestep=1000 * sigma,
            encoder_hidden_states=batch.text["encoder_hidden_states"].repeat(repeats, 1, 1),
            return_dict=False,
        )[0]
        return F.mse_loss(velocity, noise - clean, reduction="none").mean((1, 2, 3, 4))

    def loss(self, stage: Stage, batch: PairBatch) -> Tensor:
        if stage == "sft":
            return self._errors(batch.winner, batch).mean()
        pair_latents = torch.cat([batch.winner, batch.loser])
        self.transformer.disable_adapters()
        with torch.no_grad():
            reference = self._errors(pair_latents, batch)
        self.transformer.enable_adapters()
        winner, loser = (self._errors(pair_latents, batch) - reference).chunk(2)
        return -F.logsigmoid(-0.5 * BETA * (winner - loser)).mean()
