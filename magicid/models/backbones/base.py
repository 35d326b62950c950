"""The flow-matching formulas and the interfaces that all supported video models share.

With clean latents x0, noise n and a noise level (sigma) s in 0..1:

    x_s = (1 - s) x0 + s n,        target velocity v = n - x0.

The axes are B (batch), C (latent channels), F (latent frames), and H and W (latent height and width). Latents are
always in the scale that the transformer and the sampler use, that is, after the VAE's scaling.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

from magicid.video_models.base import TextEmbeddings


class VideoBackbone(Protocol):
    """The interface of a text-to-video model that training needs. `PipelineBackbone` implements it."""

    def predict_velocity(
        self, latents_BCFHW: Tensor, sigma_B: Tensor, text: TextEmbeddings, guidance_scale: float | Tensor
    ) -> Tensor:
        """Predict the velocity (B, C, F, H, W) at noise level sigma (0..1), using the active adapters."""


class Steers(Protocol):
    """The interface for adjusting one clip's latents between sampling steps, as `clips.steering.Steering` does."""

    def is_due(self, sigma: float) -> bool:
        """Return whether to adjust the latents before the step that starts at this noise level."""

    def move(self, latents: Tensor, clean: Tensor, sigma: float) -> Tensor:
        """Return the adjusted noisy latents (1, C, F, H, W). `clean` is the model's prediction of the clean clip."""


def stack_text(items: Sequence[TextEmbeddings]) -> TextEmbeddings:
    """Concatenate text embeddings along the batch."""
    return {name: torch.cat([item[name] for item in items]) for name in items[0]}


def add_noise(latents_BCFHW: Tensor, noise_BCFHW: Tensor, sigma_B: Tensor) -> Tensor:
    """Return the noisy latents (1 - sigma) * latents + sigma * noise."""
    sigma = sigma_B.view(-1, 1, 1, 1, 1).to(latents_BCFHW)
    return (1 - sigma) * latents_BCFHW + sigma * noise_BCFHW


def velocity_target(latents_BCFHW: Tensor, noise_BCFHW: Tensor) -> Tensor:
    """Return the flow-matching target, noise - latents."""
    return noise_BCFHW - latents_BCFHW


def shifted_sigma(uniform: Tensor, shift: float, noise_range: tuple[float, float] = (0.0, 1.0)) -> Tensor:
    """Map uniform random numbers in (0, 1) to training noise levels, which follow a shifted logit-normal distribution.

    The formula is

        u = sigmoid(normal_icdf(uniform))
        sigma = shift * u / (1 + (shift - 1) * u)

    With a `noise_range`, the distribution is truncated to that range. Source: Stable Diffusion 3 report, sections 3.1
    and 5.3.2. The shift is that of FlowMatchEulerDiscreteScheduler.
    """
    if noise_range != (0.0, 1.0):
        ends = torch.tensor(noise_range, dtype=torch.float64)
        low, high = torch.special.ndtr(torch.logit(ends / (shift - (shift - 1) * ends)))  # Invert the mapping.
        uniform = low + uniform * (high - low)
    logit_normal = torch.sigmoid(torch.special.ndtri(uniform.clamp(1e-6, 1 - 1e-6)))
    return shift * logit_normal / (1 + (shift - 1) * logit_normal)


def generator(seed: int, *key: object) -> torch.Generator:
    """Return a CPU random generator that is seeded from a hash of the arguments."""
    digest = hashlib.sha256("/".join(str(part) for part in (seed, *key)).encode()).digest()
    return torch.Generator().manual_seed(int.from_bytes(digest[:8], "big") >> 1)
