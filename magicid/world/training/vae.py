"""Trains the face world's video VAE, a small AutoencoderKLHunyuanVideo with 4x spatial and 4x temporal compression.

It encodes 13 frames of 48 x 48 pixels into latents of shape (16, 4, 12, 12). The VAE is convolutional and causal, so
most training steps use only a few frames. The final steps use full clips, because the group norm statistics depend on
the clip length. Without those steps, moving faces are lost in the later frames of a clip.

The optimizer is Muon, because AdamW stalled. With learning rates of 1e-3 and above, AdamW stayed near 15 dB PSNR for
400 steps (batch size 8, 9 frames of 32 x 32 pixels). Muon with the initialization in `make_vae` reached 20 dB in 300
steps.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

import cv2
import numpy as np
import torch
from diffusers.models.autoencoders.autoencoder_kl_hunyuan_video import AutoencoderKLHunyuanVideo
from numpy.typing import NDArray
from torch import Tensor

from magicid.world.classifier import to_input
from magicid.world.renderer import FRAMES, SIZE, render_photos, sample_people
from magicid.world.training.clip_pool import clip_pool
from magicid.world.training.loop import autocast, choose_device, train_loop, written_whole
from magicid.world.training.muon import make_muon

STEPS = 3600
LATENT_CHANNELS = 16
PIECE_FRAMES = 5
PIECE_BATCH = {"cpu": 3, "cuda": 64}
WHOLE_BATCH = {"cpu": 2, "cuda": 32}
CLIPS = {"cpu": 1600, "cuda": 8000}
WHOLE_FROM = 0.6  # The fraction of the first phase after which training switches to full clips.
LATENT_NOISE = 0.05
MOVING_WEIGHT = 4.0
KL_WEIGHT = 1e-4
L1_WEIGHT = 0.1
GRADIENT_WEIGHT = 0.1
TEST_SEED = 970_000


def make_vae() -> AutoencoderKLHunyuanVideo:
    """Build an untrained VAE with about 1.9 million parameters and no attention layers.

    The group norms use few groups, because a group with few channels would normalize away the clip's overall colour.
    Residual branches are initialized to zero and all other convolutions orthogonally, so the image passes through the
    network from the first step.
    """
    widths = (16, 32, 64)
    vae = AutoencoderKLHunyuanVideo(
        latent_channels=LATENT_CHANNELS,
        down_block_types=("HunyuanVideoDownBlock3D",) * len(widths),
        up_block_types=("HunyuanVideoUpBlock3D",) * len(widths),
        block_out_channels=widths,
        layers_per_block=1,
        norm_num_groups=4,
        scaling_factor=1.0,
        spatial_compression_ratio=4,
        temporal_compression_ratio=4,
        mid_block_add_attention=False,
    )
    for name, module in vae.named_modules():
        if isinstance(module, torch.nn.Conv3d):
            if module.bias is not None:
                torch.nn.init.zeros_(module.bias)
            if name.endswith("conv2.conv"):
                torch.nn.init.zeros_(module.weight)
            else:
                torch.nn.init.orthogonal_(module.weight)
    # Initialize the posterior with a small standard deviation of 0.05.
    torch.nn.init.zeros_(vae.quant_conv.weight[LATENT_CHANNELS:])
    torch.nn.init.constant_(vae.quant_conv.bias[LATENT_CHANNELS:], -6.0)
    return vae


def photo_clips(people: int, photos: int, seed: int) -> NDArray[np.uint8]:
    """Render `photos` photos of each of `people` random people, and turn every photo into a still clip.

    Each photo is resized and repeated for F frames. The result is uint8 (people * photos, F, H, W, 3).
    """
    stills = []
    for i, person in enumerate(sample_people(people, seed)):
        for photo in render_photos(person, photos, seed + i):
            stills.append(cv2.resize(photo, (SIZE, SIZE), interpolation=cv2.INTER_AREA))
    return np.repeat(np.stack(stills)[:, None], FRAMES, axis=1)


@dataclass(frozen=True)
class Pieces:
    """The VAE's training clips, stored on the training device as uint8 (N, F, H, W, 3).

    `moving` holds rendered clips of actions, and `still` holds clips that repeat one photo.
    """

    moving: Tensor
    still: Tensor

    def draw(self, rng: np.random.Generator, batch: int, frames: int) -> Tensor:
        """Sample short clip segments as float32 (batch, 3, frames, H, W) in -1..1.

        On average, one segment in six comes from a photo, and half of the segments are mirrored.
        """
        first = int(rng.integers(0, FRAMES - frames + 1))
        stills = int(rng.binomial(batch, 1 / 6))
        parts = []
        for source, count in ((self.still, stills), (self.moving, batch - stills)):
            rows = torch.from_numpy(rng.integers(0, len(source), count)).to(source.device)
            parts.append(source[rows, first : first + frames])
        video = torch.cat(parts).permute(0, 4, 1, 2, 3).float().div(127.5).sub(1)
        mirrored = torch.from_numpy(rng.random(batch) < 0.5).to(video.device)
        return torch.where(mirrored.view(-1, 1, 1, 1, 1), video.flip(-1), video).contiguous()


def training_pieces(where: torch.device) -> Pieces:
    """Render the VAE's training data and move it to the device ``where``."""
    clips = CLIPS[where.type]
    moving = clip_pool(clips, seed=51).frames
    still = photo_clips(clips // 10, 2, seed=52)
    return Pieces(torch.from_numpy(moving).to(where), torch.from_numpy(still).to(where))


def reconstruction_loss(output: Tensor, video: Tensor, weight: Tensor | float = 1.0) -> Tensor:
    """Compute the mean squared error plus L1 losses on the pixels and on their x and y gradients.

    The L1 terms keep eyes and glasses sharp. ``weight`` (B, 1, 1, H, W) multiplies the per-pixel terms.
    """
    error = output - video
    loss = (weight * (error.square() + L1_WEIGHT * error.abs())).mean()
    for axis in (-1, -2):
        loss = loss + GRADIENT_WEIGHT * error.diff(dim=axis).abs().mean()
    return loss


def moving_weight(video: Tensor) -> Tensor:
    """Return per-pixel loss weights (B, 1, 1, H, W) that emphasize the moving parts of each clip.

    A pixel whose colour changes during the clip weighs MOVING_WEIGHT times as much as a static pixel. The weights have
    a mean of 1.
    """
    change = (video.amax(2, keepdim=True) - video.amin(2, keepdim=True)).amax(1, keepdim=True)
    weight = torch.where(change > 0.15, MOVING_WEIGHT, 1.0)
    return weight / weight.mean()


@torch.no_grad()
def normalise_latents(vae: AutoencoderKLHunyuanVideo, frames_BFHWC: NDArray[np.uint8], batch: int = 16) -> None:
    """Give every latent channel zero mean and unit variance by adjusting the VAE's two 1x1 convolutions in place.

    The shift and scale are folded into ``quant_conv`` and undone in ``post_quant_conv``, so reconstructions do not
    change and ``scaling_factor`` stays 1.
    """
    device = next(vae.parameters()).device
    means = [
        vae.encode(to_input(frames_BFHWC[i : i + batch]).to(device)).latent_dist.mean
        for i in range(0, len(frames_BFHWC), batch)
    ]
    latents = torch.cat(means)
    mean = latents.mean((0, 2, 3, 4))
    std = latents.std((0, 2, 3, 4))
    quant = vae.quant_conv
    post = vae.post_quant_conv
    post.bias += post.weight[:, :, 0, 0, 0] @ mean
    post.weight *= std[None, :, None, None, None]
    channels = len(mean)
    quant.weight[:channels] /= std[:, None, None, None, None]
    quant.bias[:channels] = (quant.bias[:channels] - mean) / std
    quant.bias[channels:] -= 2 * std.log()


@torch.no_grad()
def reconstruction_psnr(vae: AutoencoderKLHunyuanVideo, frames_BFHWC: NDArray[np.uint8], batch: int = 8) -> float:
    """Return the peak signal-to-noise ratio (PSNR) of the VAE's reconstructions in dB, averaged over the clips."""
    parameter = next(vae.parameters())
    ratios = []
    for i in range(0, len(frames_BFHWC), batch):
        video = to_input(frames_BFHWC[i : i + batch]).to(parameter.device)
        output = vae.decode(vae.encode(video.to(parameter.dtype)).latent_dist.mode()).sample
        error = ((output.float().clamp(-1, 1) - video) / 2).square().mean((1, 2, 3, 4))
        ratios.append(-10 * error.log10())
    return float(torch.cat(ratios).mean())


def measure(vae: AutoencoderKLHunyuanVideo, clips: int = 48) -> dict[str, float]:
    """Return the reconstruction PSNR in dB on moving clips and on still photo clips of unseen people."""
    return {
        "psnr_clips": reconstruction_psnr(vae, clip_pool(clips, TEST_SEED).frames),
        "psnr_photos": reconstruction_psnr(vae, photo_clips(clips, 1, TEST_SEED)),
    }


def train_whole(vae: AutoencoderKLHunyuanVideo, pieces: Pieces, work: Path, steps: int, where: torch.device) -> None:
    """Run the first phase of VAE training, which updates both the encoder and the decoder.

    The phase starts on short clip segments and then switches to full clips.
    """

    def step_function(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        whole = step >= WHOLE_FROM * steps
        shape = (WHOLE_BATCH[where.type], FRAMES) if whole else (PIECE_BATCH[where.type], PIECE_FRAMES)
        video = pieces.draw(rng, *shape)
        with autocast(where):
            posterior = vae.encode(video).latent_dist
            output = vae.decode(posterior.sample()).sample.float()
        mean = posterior.mean.float()
        logvar = posterior.logvar.float()
        kl = 0.5 * (mean.square() + logvar.exp() - 1 - logvar).mean()
        psnr = -10 * ((output - video) / 2).square().mean().log10()
        return {"loss": reconstruction_loss(output, video) + KL_WEIGHT * kl, "kl": kl, "psnr": psnr}

    optimizer = make_muon(vae, lr=8e-3, adam_lr=1e-3)
    train_loop("vae", vae, optimizer, step_function, steps=steps, folder=work / "whole", average=0.998)


def train_decoder(vae: AutoencoderKLHunyuanVideo, pieces: Pieces, work: Path, steps: int, where: torch.device) -> None:
    """Run the second phase of VAE training, which updates only the decoder.

    The phase uses full clips and adds a little noise to their latents.
    """
    decoder = torch.nn.ModuleList([vae.post_quant_conv, vae.decoder])

    def step_function(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        video = pieces.draw(rng, WHOLE_BATCH[where.type], FRAMES)
        with autocast(where):
            with torch.no_grad():
                latents = vae.encode(video).latent_dist.mean
            output = vae.decode(latents + LATENT_NOISE * torch.randn_like(latents)).sample.float()
        psnr = -10 * ((output - video) / 2).square().mean().log10()
        return {"loss": reconstruction_loss(output, video, moving_weight(video)), "psnr": psnr}

    optimizer = make_muon(decoder, lr=5e-3, adam_lr=1e-3)
    folder = work / "decoder"
    train_loop("decoder", decoder, optimizer, step_function, steps=steps, folder=folder, seed=3, average=0.998)


def train(out: Path, work: Path, device: str = "auto", steps: int | None = None) -> dict[str, float]:
    """Train the VAE, save it to ``out`` and return the metrics of `measure`.

    The encoder and decoder are first trained together for ``steps`` steps. The decoder alone is then trained for
    another ``steps`` steps.
    """
    steps = STEPS if steps is None else steps
    torch_device = choose_device(device)
    torch.manual_seed(0)
    vae = make_vae().to(torch_device)
    pieces = training_pieces(torch_device)
    train_whole(vae, pieces, work, steps, torch_device)
    vae.eval()
    normalise_latents(vae, pieces.moving[:256].cpu().numpy())
    train_decoder(vae, pieces, work, steps, torch_device)
    with written_whole(out) as temporary:
        vae.half().save_pretrained(temporary)
        forget_origin(temporary)
    return measure(AutoencoderKLHunyuanVideo.from_pretrained(out))


def forget_origin(folder: Path) -> None:
    """Remove the machine-specific `_name_or_path` entry from every config.json under ``folder``."""
    for file in folder.rglob("config.json"):
        config = json.loads(file.read_text())
        if config.pop("_name_or_path", None) is not None:
            file.write_text(json.dumps(config, indent=2, sort_keys=True) + "\n")
