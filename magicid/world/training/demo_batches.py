"""Draws the noisy batches on which the demo's transformer is trained.

The demo uses a tiny text-to-video model, which learns rendered clips of cartoon people by flow matching.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from magicid.models.backbones.base import add_noise
from magicid.world.language import ACTIONS, PLACES, STILL
from magicid.world.training.demo_clips import EncodedClips, Kind
from magicid.world.training.video import CaptionTable

FACE_WEIGHT = 8.0  # Without it, most of the loss is spent on backgrounds.
_COMPRESSION = 4  # The VAE's, in time and in space.


@dataclass(frozen=True)
class Batch:
    """B noisy clips.

    Attributes:
        noisy, target: The transformer's input and the true velocity, both (B, C, F, H, W).
        weight: The loss weight of each latent position (B, 1, F, H, W).
        sigma: Noise levels (B,) in 0..1.
        captions: Rows (B,) of the `CaptionTable`.
        people: Appearance parameters (B, P) in 0..1.
    """

    noisy: Tensor
    target: Tensor
    weight: Tensor
    sigma: Tensor
    captions: Tensor
    people: Tensor

    def error(self, velocity: Tensor, target: Tensor) -> Tensor:
        """Return the weighted mean squared difference of two velocities."""
        return (self.weight * (velocity - target).square()).mean() / self.weight.mean()


@dataclass(frozen=True)
class Batches:
    """The source of training batches: the encoded clips of each kind, and the embeddings of their captions."""

    clips: Mapping[Kind, EncodedClips]
    captions: CaptionTable

    def videos(self, rng: np.random.Generator) -> Batch:
        """Draw 13 actions, two clips whose first frame is given, and one photo that is repeated as a still clip."""
        actions = self._noised(self.clips["actions"].draw(rng, 13), rng)
        photo = self.clips["photos"].draw(rng, 1)
        still = self._noised(replace(photo, latents=photo.latents.expand(-1, *actions.noisy.shape[1:])), rng)
        parts = [vars(part) for part in (actions, self._continuations(rng), still)]
        return Batch(**{name: torch.cat([part[name] for part in parts]) for name in parts[0]})

    def single_frames(self, rng: np.random.Generator) -> Batch:
        """Draw four single frames. Their captions may name any action, as the prompts of stills do."""
        photos = self.clips["photos"].draw(rng, 4)
        return self._noised(replace(photos, actions=torch.from_numpy(rng.integers(STILL, len(ACTIONS), 4))), rng)

    def _continuations(self, rng: np.random.Generator) -> Batch:
        """Draw clips whose first latent frame has no noise, which is how the model recognises a given frame."""
        clips = self.clips["continuations"].draw(rng, 2)
        clips.places[0] = int(rng.integers(len(PLACES)))  # The given frame decides the place if the prompt disagrees.
        batch = self._noised(clips, rng)
        batch.noisy[:, :, 0] = clips.latents[:, :, 0]
        batch.weight[:, :, 0] = 0
        return batch

    def _noised(self, clips: EncodedClips, rng: np.random.Generator) -> Batch:
        clean = clips.latents
        noise = torch.randn(clips.latents.shape)
        # The logit-normal levels have a median of 0.71, because the face is decided at high noise.
        sigma = torch.sigmoid(0.9 + 1.2 * torch.randn(len(clean)))
        # The first frame has a latent frame of its own.
        face = F.avg_pool3d(F.pad(clips.face_mask(), (0, 0, 0, 0, _COMPRESSION - 1, 0), "replicate"), _COMPRESSION)
        weight = 1 + (FACE_WEIGHT - 1) * face.expand_as(clean[:, :1])
        captions = self.captions.draw(rng, clips.actions.numpy(), clips.places.numpy())
        return Batch(add_noise(clean, noise, sigma), noise - clean, weight, sigma, captions, clips.people)
