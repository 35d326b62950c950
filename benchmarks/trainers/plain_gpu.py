"""magicid's three kinds of training step, written with diffusers and PEFT as their examples do.

Only the losses on the predictions and the random data come from magicid, so that both sides compute the same.
"""

from __future__ import annotations

import torch
from peft import LoraConfig
from torch import Tensor
from torch.nn import functional as F

from magicid.models.backbones.base import add_noise
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.random_training import RandomData
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.training.losses.interface import ClipBatch, Prediction
from magicid.training.losses.masked_reconstruction import PRIOR_WEIGHT
from magicid.training.losses.registry import enabled_losses
from magicid.training.pairs import Visit, first_frames


class PlainTrainer:
    """A transformer with a trained and a frozen PEFT adapter in float32, autocast and torch's default AdamW."""

    def __init__(self, costs: Costs, device: torch.device, face_frames: int, *, is_compiled: bool) -> None:
        self.recipe = recipe = costs.recipe
        self.device = device
        self.backbone = RandomBackbone(recipe, costs.sizes, parts=("transformer",), device=device)
        self.transformer = transformer = self.backbone.transformer
        for name in ("reference", "policy"):
            targets = self.backbone.lora_target_modules()
            transformer.add_adapter(
                LoraConfig(r=recipe.lora.rank, lora_alpha=recipe.lora.alpha, target_modules=targets), name
            )
        for name, parameter in transformer.named_parameters():
            if "lora_" in name:
                parameter.data = parameter.data.float()
        self.parameters = [parameter for name, parameter in transformer.named_parameters() if ".policy." in name]
        self.optimizer = torch.optim.AdamW(self.parameters, lr=1e-5)
        if is_compiled:
            torch._dynamo.config.recompile_limit = 64
            transformer.compile_repeated_blocks(dynamic=True)
        self.data = RandomData(costs, self.backbone)
        self.round = self.data.round(face_frames)
        self.clip = self.round.clips["clip"]
        self.text = {name: tensor.to(device) for name, tensor in self.clip.text.items()}
        self.losses = []

    def sft_step(self, size: tuple[int, int]) -> None:
        """Take a masked SFT step on a photo of (height, width) pixels."""
        self.transformer.disable_gradient_checkpointing()
        channels, _, height, width = self.data.clip_shape(size)
        clean = torch.randn(1, channels, 1, height, width, device=self.device)
        mask = torch.rand(height, width, device=self.device)
        noise, sigma = self._draw(clean)
        noisy = add_noise(clean, noise, sigma)
        base = self._predict_frozen(None, noisy, sigma)
        velocity = self._predict(noisy, sigma)
        errors = mask * (velocity - (noise - clean)).square() + PRIOR_WEIGHT * (1 - mask) * (velocity - base).square()
        (errors.mean() / mask.mean()).backward()
        self._update()

    def clip_step(self) -> None:
        """Take an HPO step without pairs."""
        self._backward_clip_losses()
        self._update()

    def pair_step(self) -> None:
        """Take an HPO step with one pair. A constant stands in for the reference's cached errors."""
        self._backward_clip_losses()
        pair = self.round.pairs["pair 0"]
        clean = torch.stack([pair.winner, pair.loser]).to(self.device)
        noise, sigma = self._draw(clean[:1])
        velocity = self._predict(add_noise(clean, noise, sigma), sigma.repeat(2))
        winner, loser = (velocity - (noise - clean)).square().flatten(1).mean(1) - 1.0
        F.softplus(0.5 * self.recipe.hpo.beta * (winner - loser)).backward()
        self._update()

    def _backward_clip_losses(self) -> None:
        hpo = self.recipe.hpo
        self.transformer.enable_gradient_checkpointing()
        self.losses = self.losses or [kind.build(hpo, self.round) for kind in enabled_losses(hpo)]
        clean = first_frames(self.clip.latents, hpo.face_frames, self.round.frame_step)[None].to(self.device)
        noise, sigma = self._draw(clean)
        noisy = add_noise(clean, noise, sigma)
        frozen = {"base": self._predict_frozen(None, noisy, sigma)}
        frozen["reference"] = self._predict_frozen("reference", noisy, sigma)
        neutral = self._predict_frozen("reference", noisy, sigma)
        velocity = self._predict(noisy, sigma)
        batch = ClipBatch([self.clip], [Visit("clip", 0)], noisy, sigma)
        prediction = Prediction(velocity, noisy - sigma * velocity, frozen, neutral)
        sum(loss.weight * loss(batch, prediction)[0].sum() for loss in self.losses).backward()

    def _draw(self, clean: Tensor) -> tuple[Tensor, Tensor]:
        return torch.randn_like(clean), torch.rand(1, device=self.device)

    def _predict(self, noisy: Tensor, sigma: Tensor) -> Tensor:
        text = {name: tensor.expand(len(noisy), *tensor.shape[1:]) for name, tensor in self.text.items()}
        with torch.autocast(self.device.type, torch.bfloat16, enabled=self.recipe.trainer.precision == "bfloat16"):
            return self.backbone.predict_velocity(noisy, sigma, text, self.recipe.sampling.guidance_scale)

    def _predict_frozen(self, adapter: str | None, noisy: Tensor, sigma: Tensor) -> Tensor:
        if adapter:
            self.transformer.set_adapter(adapter)
        else:
            self.transformer.disable_adapters()
        with torch.no_grad():
            velocity = self._predict(noisy, sigma)
        if adapter:
            self.transformer.set_adapter("policy")
        else:
            self.transformer.enable_adapters()
        return velocity

    def _update(self) -> None:
        torch.nn.utils.clip_grad_norm_(self.parameters, 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad()
