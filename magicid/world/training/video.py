"""Trains the face world's text-to-video model and saves it as a HunyuanVideoPipeline folder.

The face world is a synthetic dataset of cartoon people. Its tiny models let the whole method run on a CPU.

The objective is flow matching, as in HunyuanVideo (arXiv 2412.03603). For a clean latent x_0, noise n and noise level
s, the input is `x_s = (1 - s) * x_0 + s * n`, and the model predicts `n - x_0` at timestep `1000 * s`.

The first phase trains at an embedded guidance scale of 1, with some empty prompts. The second phase distills
classifier-free guidance into the guidance embedding (Meng et al., arXiv 2210.03142), so sampling needs one forward pass
per step instead of two. Distillation is what makes people clearly visible: after 1200 steps of the first phase, 180
distillation steps helped more than the same amount of further flow matching.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from diffusers.models.autoencoders.autoencoder_kl_hunyuan_video import AutoencoderKLHunyuanVideo
from diffusers.models.transformers.transformer_hunyuan_video import HunyuanVideoTransformer3DModel
from diffusers.pipelines.hunyuan_video.pipeline_hunyuan_video import HunyuanVideoPipeline
from diffusers.schedulers.scheduling_flow_match_euler_discrete import FlowMatchEulerDiscreteScheduler
from numpy.typing import NDArray
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.nn import functional as F

from magicid.world import language
from magicid.world.classifier import to_input
from magicid.world.renderer import render_clips, sample_people
from magicid.world.text_encoders import (
    WIDTH,
    PromptEmbeddings,
    TextEncoders,
    train_text_encoders,
)
from magicid.world.training import vae as train_vae
from magicid.world.training._video_metrics import SAMPLING as SAMPLING
from magicid.world.training._video_metrics import measure_model
from magicid.world.training._video_metrics import sample_clips as sample_clips
from magicid.world.training.clip_pool import renderers
from magicid.world.training.loop import autocast, choose_device, train_loop, written_whole
from magicid.world.training.muon import make_muon

STEPS = 5400
DISTILL_STEPS = 500
BATCH = {"cpu": 24, "cuda": 512}
CHUNKS = {"cpu": 12, "cuda": 120}
CHUNK_CLIPS = 500
ENCODE_BATCH = {"cpu": 4, "cuda": 125}
STILL_PART = 0.06
EMPTY_PART = 0.1
GUIDANCE_MAX = 6.0
SHIFT = 3.0


def make_transformer() -> HunyuanVideoTransformer3DModel:
    """Build an untrained 5.3M-parameter transformer with zero-initialized residual branches (adaLN-Zero)."""
    transformer = HunyuanVideoTransformer3DModel(
        in_channels=train_vae.LATENT_CHANNELS,
        out_channels=train_vae.LATENT_CHANNELS,
        num_attention_heads=3,
        attention_head_dim=64,
        num_layers=2,
        num_single_layers=4,
        num_refiner_layers=1,
        mlp_ratio=3.0,
        patch_size=2,
        patch_size_t=1,
        guidance_embeds=True,
        text_embed_dim=WIDTH,
        pooled_projection_dim=WIDTH,
        rope_axes_dim=(16, 24, 24),
    )
    adaptive = [block.norm1 for block in transformer.transformer_blocks]
    adaptive += [block.norm1_context for block in transformer.transformer_blocks]
    adaptive += [block.norm for block in transformer.single_transformer_blocks]
    for layer in [*(norm.linear for norm in adaptive), transformer.norm_out.linear, transformer.proj_out]:
        torch.nn.init.zeros_(layer.weight)
        torch.nn.init.zeros_(layer.bias)
    return transformer


def uses_adam(name: str) -> bool:
    """Return whether a parameter is optimized with Adam instead of Muon.

    Adam is used for the embedding, modulation and output layers.
    """
    return "norm" in name or name.startswith(("x_embedder", "time_text_embed", "context_embedder", "proj_out"))


def warmup_then_decay(step: int, steps: int, warmup: int = 100, decay_from: float = 0.7) -> float:
    """Return the learning-rate factor: a linear warm-up, a constant phase, and then a linear decay to 0.05."""
    progress = (step / steps - decay_from) / (1 - decay_from)
    return min((step + 1) / warmup, 1.0, 1 - 0.95 * progress)


@contextmanager
def quick_attention(device: torch.device) -> Iterator[None]:
    """Replace fused attention with plain matrix products while the context is active, if `device` is a CPU.

    On a CPU, the plain version's bfloat16 backward pass is 3 times as fast.
    """
    if device.type != "cpu":
        yield
        return

    def attention(query: Tensor, key: Tensor, value: Tensor, attn_mask: Tensor | None = None, **_: Any) -> Tensor:
        scores = torch.matmul(query, key.transpose(-1, -2)) * query.shape[-1] ** -0.5
        if attn_mask is not None:
            scores = scores.masked_fill(~attn_mask, -1e4)
        return torch.matmul(scores.softmax(-1), value)

    with mock.patch.object(F, "scaled_dot_product_attention", attention):
        yield


@dataclass(frozen=True)
class LatentPool:
    """The video model's N training clips, encoded by the VAE.

    Attributes:
        latents: float16 latents (N, C, F, H, W).
        actions: Each clip's action index (N,), or -1 for a clip without an action.
        places: Each clip's place index (N,).
    """

    latents: Tensor
    actions: NDArray[np.int64]
    places: NDArray[np.int64]


RenderedChunk = tuple[NDArray[np.uint8], NDArray[np.int64], NDArray[np.int64]]


def _chunk_file(work: Path, index: int) -> Path:
    return work / "latents" / f"{index:03d}.safetensors"


@torch.no_grad()
def encode_chunk(work: Path, vae: AutoencoderKLHunyuanVideo, index: int, rendered: RenderedChunk) -> Path:
    """Encode one chunk of rendered training clips with the VAE, and save the latents in a file under ``work``.

    ``index`` is the chunk's number, which determines the file name. The function returns the file's path.
    """
    target = _chunk_file(work, index)
    target.parent.mkdir(parents=True, exist_ok=True)
    frames, actions, places = rendered
    device = next(vae.parameters()).device
    latents = []
    for start in range(0, CHUNK_CLIPS, ENCODE_BATCH[device.type]):
        batch = frames[start : start + ENCODE_BATCH[device.type]]
        with autocast(device):
            mean = vae.encode(to_input(batch).to(device)).latent_dist.mean
        latents.append((mean.float() * vae.config.scaling_factor).half().cpu())
    tensors = {"latents": torch.cat(latents), "actions": torch.from_numpy(actions), "places": torch.from_numpy(places)}
    temporary = target.with_suffix(".tmp")
    save_file({k: v.contiguous() for k, v in tensors.items()}, str(temporary))
    temporary.rename(target)
    return target


def render_chunk(index: int) -> RenderedChunk:
    """Render one chunk of N = CHUNK_CLIPS training clips, using a seed derived from the chunk's ``index``.

    Returns:
        The frames (N, F, H, W, 3), action indices (N,) and place indices (N,). A small fraction of the clips has no
        action.
    """
    seed = 100_000 + index
    rng = np.random.default_rng(seed)
    people = sample_people(CHUNK_CLIPS, seed)
    actions = rng.permutation(np.arange(CHUNK_CLIPS) % len(language.ACTIONS))
    actions[rng.random(CHUNK_CLIPS) < STILL_PART] = language.STILL
    places = rng.permutation(np.arange(CHUNK_CLIPS) % len(language.PLACES))
    seeds = rng.integers(0, 2**31, CHUNK_CLIPS)
    return render_clips(people, actions, places, seeds).frames, actions, places


def latent_pool(work: Path, vae: AutoencoderKLHunyuanVideo) -> LatentPool:
    """Load the latents of all training clips onto the VAE's device.

    The latents are cached in files under ``work``. Any missing file is first created by rendering and encoding its
    clips.
    """
    device = next(vae.parameters()).device
    files = [_chunk_file(work, index) for index in range(CHUNKS[device.type])]
    missing = [index for index, file in enumerate(files) if not file.exists()]
    with renderers(bool(missing)) as executor:
        for index, rendered in zip(missing, executor.map(render_chunk, missing) if executor else ()):
            encode_chunk(work, vae, index, rendered)
    chunks = [load_file(str(file)) for file in files]
    joined = {key: torch.cat([chunk[key] for chunk in chunks]) for key in chunks[0]}
    return LatentPool(joined["latents"].to(device), joined["actions"].numpy(), joined["places"].numpy())


class CaptionTable:
    """Precomputed embeddings of every face world caption. Row 0 holds the empty prompt."""

    def __init__(self, encoders: TextEncoders) -> None:
        prompts = [""]
        self.rows = {}
        for action in (language.STILL, *range(len(language.ACTIONS))):
            for place in range(len(language.PLACES)):
                self.rows[action, place] = len(prompts)
                prompts += [
                    language.caption(action, place, class_word=word, variant=variant)
                    for word in language.CLASS_WORDS
                    for variant in range(language.VARIANTS)
                ]
        self.wordings = len(language.CLASS_WORDS) * language.VARIANTS
        with torch.no_grad():
            self.embeddings = encoders.embed(prompts)

    def draw(self, rng: np.random.Generator, actions: NDArray[np.int64], places: NDArray[np.int64]) -> Tensor:
        """Choose a random caption for each (action, place) pair, and return the captions' indices into `embeddings`."""
        first = np.array([self.rows[int(a), int(p)] for a, p in zip(actions, places)])
        return torch.from_numpy(first + rng.integers(0, self.wordings, len(first)))


def velocity(
    transformer: HunyuanVideoTransformer3DModel, x: Tensor, sigma: Tensor, text: PromptEmbeddings, guidance: Tensor
) -> Tensor:
    """Predict the flow matching velocity (noise minus clean latents) for the noisy latents ``x`` (B, C, F, H, W).

    ``sigma`` (B,) holds the noise levels in 0..1, and ``guidance`` (B,) holds the embedded guidance scales.
    """
    output: Tensor = transformer(
        hidden_states=x,
        timestep=1000 * sigma,
        encoder_hidden_states=text.tokens,
        encoder_attention_mask=text.mask,
        pooled_projections=text.pooled,
        guidance=1000 * guidance,
        return_dict=False,
    )[0]
    return output.float()


def draw_sigmas(rng: np.random.Generator, count: int) -> Tensor:
    """Sample noise levels in 0..1. 90% are logit-normal and 10% are uniform.

    The logit-normal distribution is shifted towards high noise, where the model decides the action and the place.
    """
    sigma = 1 / (1 + np.exp(-rng.normal(0.4, 1.0, count)))
    sigma = np.where(rng.random(count) < 0.1, rng.random(count), sigma)
    return torch.from_numpy(sigma.astype(np.float32))


class VideoTraining:
    """Computes the losses of the flow matching and guidance distillation phases on a dataset of encoded clips."""

    def __init__(self, pool: LatentPool, captions: CaptionTable, device: torch.device) -> None:
        self.pool = pool
        self.captions = captions
        self.device = device

    def _batch(self, rng: np.random.Generator, size: int) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Sample ``size`` clips and add noise to them.

        Returns:
            The noisy latents, the noise levels, the target velocities and the indices of the caption embeddings.
        """
        rows = rng.integers(0, len(self.pool.latents), size)
        clean = self.pool.latents[torch.from_numpy(rows).to(self.device)].float()
        noise = torch.randn_like(clean)
        sigma = draw_sigmas(rng, size).to(self.device)
        level = sigma.view(-1, 1, 1, 1, 1)
        text = self.captions.draw(rng, self.pool.actions[rows], self.pool.places[rows])
        return (1 - level) * clean + level * noise, sigma, noise - clean, text

    def matching_step(self, transformer: HunyuanVideoTransformer3DModel, rng: np.random.Generator) -> dict[str, Tensor]:
        """Compute the flow matching loss of one batch at guidance scale 1, with some prompts left empty."""
        size = BATCH[self.device.type]
        x, sigma, target, text = self._batch(rng, size)
        text[torch.from_numpy(rng.random(size) < EMPTY_PART)] = 0
        with autocast(self.device), quick_attention(self.device):
            output = velocity(transformer, x, sigma, self.captions.embeddings[text], torch.ones_like(sigma))
        return {"loss": F.mse_loss(output, target)}

    def distillation_step(
        self,
        transformer: HunyuanVideoTransformer3DModel,
        teacher: HunyuanVideoTransformer3DModel,
        rng: np.random.Generator,
    ) -> dict[str, Tensor]:
        """Compute one batch's distillation loss, whose target is the teacher's classifier-free guided prediction.

        Each clip gets a random guidance scale between 1 and GUIDANCE_MAX. On average, a sixth of the clips use exactly
        1.
        """
        size = BATCH[self.device.type]
        x, sigma, _, text = self._batch(rng, size)
        scale = rng.uniform(1, GUIDANCE_MAX, size)
        scale[rng.random(size) < 1 / 6] = 1
        guidance = torch.from_numpy(scale.astype(np.float32)).to(self.device)
        caption_rows = torch.cat([text, torch.zeros_like(text)])
        embeddings = self.captions.embeddings
        with autocast(self.device), quick_attention(self.device):
            with torch.no_grad():
                ones = torch.ones(2 * size, device=self.device)
                conditional, unconditional = velocity(
                    teacher, torch.cat([x, x]), torch.cat([sigma, sigma]), embeddings[caption_rows], ones
                ).chunk(2)
                target = unconditional + guidance.view(-1, 1, 1, 1, 1) * (conditional - unconditional)
            output = velocity(transformer, x, sigma, embeddings[text], guidance)
        return {"loss": F.mse_loss(output, target)}


def export_pipeline(
    out: Path, vae: AutoencoderKLHunyuanVideo, encoders: TextEncoders, transformer: HunyuanVideoTransformer3DModel
) -> None:
    """Save the models atomically to ``out`` as a HunyuanVideoPipeline.

    The transformer and the VAE are stored in float16, and the text encoders in float32.
    """
    pipeline = HunyuanVideoPipeline(
        text_encoder=encoders.llama,
        tokenizer=encoders.llama_tokens,
        transformer=copy.deepcopy(transformer).half(),
        vae=copy.deepcopy(vae).half(),
        scheduler=FlowMatchEulerDiscreteScheduler(shift=SHIFT),
        text_encoder_2=encoders.clip,
        tokenizer_2=encoders.clip_tokens,
    )
    out.parent.mkdir(parents=True, exist_ok=True)
    with written_whole(out) as temporary:
        pipeline.save_pretrained(temporary)
        train_vae.forget_origin(temporary)


def measure(folder: Path, clips: int = 128) -> dict[str, float]:
    """Evaluate the pipeline in ``folder`` and return its VAE's PSNR, its amount of motion and its prompt accuracy.

    ``motion`` is the mean absolute difference between consecutive frames, relative to rendered clips. The ``action``
    and ``place`` accuracies are included only if the sibling folder ``classifier`` exists.
    """
    return measure_model(folder, folder.parent / "classifier", clips)


def train(out: Path, work: Path, device: str = "auto", steps: int | None = None) -> dict[str, Any]:
    """Train the VAE, text encoders and transformer, and save them to ``out`` as a HunyuanVideoPipeline.

    ``steps`` is the number of flow matching steps. If it is below STEPS, the VAE training and the distillation are
    shortened in proportion. See `magicid.world.build.Train` for the other arguments.
    """
    steps = STEPS if steps is None else steps
    steps_scale = min(1.0, steps / STEPS)
    torch_device = choose_device(device)
    vae_folder = work / "vae_out"
    if not (vae_folder / "config.json").exists():
        train_vae.train(vae_folder, work / "vae", device, round(train_vae.STEPS * steps_scale))
    vae = AutoencoderKLHunyuanVideo.from_pretrained(vae_folder).to(torch_device).eval()
    encoders = train_text_encoders(work, device)
    captions = CaptionTable(encoders)
    training = VideoTraining(latent_pool(work, vae), captions, torch_device)

    torch.manual_seed(0)
    transformer = make_transformer().to(torch_device)
    train_loop(
        "video",
        transformer,
        make_muon(transformer, lr=2e-2, adam_lr=1e-3, adam=uses_adam),
        lambda _, rng: training.matching_step(transformer, rng),
        steps=steps,
        folder=work / "transformer",
        seed=1,
        schedule=warmup_then_decay,
        average=0.998,
    )

    teacher = copy.deepcopy(transformer).eval().requires_grad_(False)
    train_loop(
        "guidance",
        transformer,
        torch.optim.AdamW(transformer.parameters(), lr=2e-4, betas=(0.9, 0.99), weight_decay=0.0),
        lambda _, rng: training.distillation_step(transformer, teacher, rng),
        steps=round(DISTILL_STEPS * steps_scale),
        folder=work / "guidance",
        seed=2,
        average=0.99,
    )
    export_pipeline(out, vae, encoders, transformer)
    return measure(out)
