"""Fine-tunes the VAE's decoder to draw clear faces from the latents that the demo's transformer predicts.

Those latents are blurrier than the encoder's. The encoder stays frozen, so the transformer remains valid.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np
import torch
from diffusers.models.autoencoders.autoencoder_kl_hunyuan_video import AutoencoderKLHunyuanVideo
from diffusers.models.transformers.transformer_hunyuan_video import HunyuanVideoTransformer3DModel
from torch import Tensor
from torch.nn import functional as F

from magicid.models.backbones.base import add_noise
from magicid.rewards.recogniser import Recogniser
from magicid.world.classifier import to_input
from magicid.world.training import video
from magicid.world.training.demo_batches import FACE_WEIGHT, Batches
from magicid.world.training.demo_clips import EncodedClips, Kind
from magicid.world.training.loop import train_loop
from magicid.world.training.muon import make_muon
from magicid.world.training.vae import reconstruction_loss

MAX_NOISE = 0.8  # Above this level, the predicted clip no longer shows the rendered person.
IDENTITY_WEIGHT = 0.08
_OTHER_KINDS: dict[int, Kind] = {6: "continuations", 7: "photos"}  # Two of eight steps use these instead of actions.


def train_decoder(
    vae: AutoencoderKLHunyuanVideo,
    transformer: HunyuanVideoTransformer3DModel,
    recogniser: Recogniser,
    batches: Batches,
    work: Path,
    steps: int,
) -> None:
    """Train the decoder of `vae` in place, with checkpoints in `work`.

    `recogniser` must be the reward's face recogniser, because the evaluation's would inflate the results.
    """

    @torch.no_grad()
    def predicted_latents(clips: EncodedClips, rng: np.random.Generator) -> Tensor:
        sigma = MAX_NOISE * torch.rand(len(clips.latents)).sqrt()
        noisy = add_noise(clips.latents, torch.randn_like(clips.latents), sigma)
        text = batches.captions.embeddings[batches.captions.draw(rng, clips.actions.numpy(), clips.places.numpy())]
        velocity = video.velocity(transformer, noisy, sigma, text, torch.ones_like(sigma))
        return noisy - sigma.view(-1, 1, 1, 1, 1) * velocity

    def embeddings(pixels: Tensor, clips: EncodedClips) -> Tensor:
        pictures = 127.5 * (pixels.transpose(1, 2).flatten(0, 1) + 1)
        return torch.unflatten(recogniser(pictures, clips.landmarks.flatten(0, 1).numpy()), 0, (len(pixels), -1))

    def step(number: int, rng: np.random.Generator) -> dict[str, Tensor]:
        kind = _OTHER_KINDS.get(number % 8, "actions")
        clips = batches.clips[kind].draw(rng, 8 if kind == "photos" else 2)
        rendered = to_input(clips.frames.numpy())
        decoded = vae.decode(predicted_latents(clips, rng)).sample
        weight = 1 + (FACE_WEIGHT - 1) * clips.face_mask()
        pixels = reconstruction_loss(decoded, rendered, weight / weight.mean())
        person = F.normalize(embeddings(rendered, clips).mean(1, keepdim=True), dim=-1)
        likeness = (embeddings(decoded, clips) * person).sum(-1).mean()
        return {"loss": pixels + IDENTITY_WEIGHT * (1 - likeness), "pixels": pixels, "likeness": likeness}

    optimizer = make_muon(vae.decoder, lr=4e-3, adam_lr=4e-4)
    schedule = partial(video.warmup_then_decay, warmup=20, decay_from=0.3)
    train_loop("decoder", vae.decoder, optimizer, step, steps=steps, folder=work, schedule=schedule, average=0.99)
