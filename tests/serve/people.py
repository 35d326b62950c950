"""Publishes adapters with random weights for the face world's base model. They are cheap to create and all differ."""

from __future__ import annotations

import functools

import numpy as np
import torch

from magicid import adapters, recipe
from magicid.adapters import AdapterManifest, AdapterRef
from magicid.clips.mp4 import decode_mp4, encode_mp4
from magicid.models import backbones
from magicid.models.backbones import load_backbone
from magicid.models.backbones.pipeline import PipelineBackbone

RECIPE = "face-world"
ALPHA = recipe.load(RECIPE).lora.alpha  # `load_adapter` takes the recipe's


@functools.cache
def backbone() -> PipelineBackbone:
    """Load the base model in this process, to compute the videos that the server should return."""
    loaded = load_backbone(recipe.load(RECIPE), parts=("transformer", "vae", "text"), device="cpu")
    assert isinstance(loaded, PipelineBackbone)
    return loaded


@functools.cache
def base_sha256() -> str:
    """Return the hash of the base model."""
    return backbones.base_sha256(recipe.load(RECIPE))


def random_lora(seed: int, rank: int = 4) -> dict[str, torch.Tensor]:
    """Return random LoRA tensors for the first blocks, strong enough that each seed gives distinct clips."""
    generator = torch.Generator().manual_seed(seed)
    state = {}
    for name, module in backbone().transformer.named_modules():
        if name.startswith("transformer_blocks.") and name.endswith(("attn.to_q", "attn.to_v")):
            a = torch.randn(rank, module.in_features, generator=generator) / module.in_features**0.5
            b = 0.2 * torch.randn(module.out_features, rank, generator=generator) / rank**0.5
            state |= {f"transformer.{name}.lora_A.weight": a, f"transformer.{name}.lora_B.weight": b}
    return state


def publish(run: str, identity_id: str, seed: int, owner: str, rank: int = 4, base: str = "") -> AdapterRef:
    """Publish a random adapter; each seed is a new version. `base` overrides the base model's hash."""
    manifest = AdapterManifest(
        base or base_sha256(), "0" * 64, rank=rank, alpha=ALPHA, owner=owner, consent=f"form of {identity_id}"
    )
    return adapters.publish(run, identity_id, adapters.to_bytes(random_lora(seed, rank), rank, ALPHA), manifest)


def publish_sum(run: str, first: AdapterRef, second: AdapterRef, scales: tuple[float, float]) -> AdapterRef:
    """Publish one adapter that equals the scaled sum of two, by concatenating them along the rank dimension."""
    states = [adapters.load(ref.weights) for ref in (first, second)]
    ranks = [len(next(tensor for key, tensor in state.items() if ".lora_A." in key)) for state in states]
    state = {}
    for key in states[0]:
        factors = [scale * sum(ranks) / rank for scale, rank in zip(scales, ranks)] if ".lora_B." in key else (1, 1)
        parts = [factor * state[key] for factor, state in zip(factors, states)]
        state[key] = torch.cat(parts, dim=0 if ".lora_A." in key else 1)
    manifest = AdapterManifest(base_sha256(), "0" * 64, rank=sum(ranks), alpha=ALPHA)
    return adapters.publish(run, "sum", adapters.to_bytes(state, sum(ranks), ALPHA), manifest)


def expected(ref: AdapterRef | None, prompt: str, seed: int, steps: int) -> np.ndarray:
    """Return the uint8 frames (F, H, W, 3) that plain diffusers generates with this adapter, prompt and seed."""
    model = backbone()
    model.recipe = recipe.load(RECIPE, {"sampling.steps": steps})
    model.load_adapter(None if ref is None else adapters.load(ref.weights))
    frames, _ = decode_mp4(encode_mp4(model.decode(model.sample([prompt], [seed]))[0], model.recipe.sampling.fps))
    return frames
