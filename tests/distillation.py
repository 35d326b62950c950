"""Random stand-ins for distillation LoRAs, and a sampling loop that shares no code with magicid's fast mode.

A test that depends on what a fast video shows uses the recipe `demo` instead, whose LoRA is trained.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import diffusers
import safetensors.torch
import torch

from magicid import video_models
from magicid.models.locations import resolve
from magicid.recipe import Recipe

# The face world and HunyuanVideo have no published settings. These are FastHunyuan's six steps.
SIX_STEPS = {"fast.noise_levels": [1 - n / 6 for n in range(6)], "fast.shift": 17, "fast.guidance_scale": 6}

# With this size, a stand-in removes most of the motion of `demo`'s model.
MOTION_LOSING_SIZE = 0.15

# For each kind of model: the noise level of each step as its authors list it, and whether noise is added again.
PUBLISHED = {
    "wan": ([1, 0.9375, 5 / 6, 0.625], False),
    "wan2.2": ([1, 0.9375, 5 / 6, 0.625], False),
    "wan2.2-5b": ([1, 0.757, 0.522], True),
    "hunyuan": ([1, 85 / 86, 34 / 35, 17 / 18, 17 / 19, 17 / 22], False),
}


def write_stand_in(recipe: Recipe, folder: Path, *, seed: int = 0, rank: int = 8, size: float = 0.05) -> list[Path]:
    """Write a random LoRA for all linear layers of each expert's blocks, in diffusers' names, and return the files."""
    model = video_models.get(recipe.backbone.kind)
    random = torch.Generator().manual_seed(seed)
    cls = getattr(diffusers, model.transformer)
    with torch.device("meta"):
        transformer = cls.from_config(cls.load_config(resolve(recipe.backbone.path) / "transformer"))
    folder.mkdir(parents=True, exist_ok=True)
    files = [folder / f"{name}.safetensors" for name in ("high_noise", "low_noise")[: len(model.experts)]]
    for file in files:
        tensors = {}
        for name, layer in transformer.named_modules():
            if isinstance(layer, torch.nn.Linear) and name.split(".")[0].endswith("blocks") and "norm" not in name:
                for half, shape in (("A", (rank, layer.in_features)), ("B", (layer.out_features, rank))):
                    tensors[f"transformer.{name}.lora_{half}.weight"] = size * torch.randn(shape, generator=random)
        safetensors.torch.save_file(tensors, file)
    return files


def with_fast(recipe: Recipe, folder: Path, **options: Any) -> Recipe:
    """Return the recipe with a stand-in LoRA in `folder`. A Wan recipe keeps its shipped schedule."""
    write_stand_in(recipe, folder, **options)
    return recipe.with_overrides({"fast.lora": str(folder), **({} if recipe.fast.lora else SIX_STEPS)})


@torch.no_grad()
def reference_latents(recipe: Recipe, loras: list[tuple[dict, float]], prompt: str, seed: int) -> torch.Tensor:
    """Sample a fast clip with diffusers' modules, after adding the stand-in and `loras` to their weights.

    `loras` holds published tensors and their scale. The schedule comes from `PUBLISHED`, not from the recipe.
    """
    kind = recipe.backbone.kind
    sampling = recipe.sampling
    pipeline = diffusers.DiffusionPipeline.from_pretrained(resolve(recipe.backbone.path), dtype=torch.float32)
    for part, file in zip(("transformer", "transformer_2"), sorted(Path(recipe.fast.lora).glob("*.safetensors"))):
        stand_in = {key.replace("transformer", part, 1): t for key, t in safetensors.torch.load_file(file).items()}
        for name, layer in getattr(pipeline, part).named_modules():
            for state, scale in [(stand_in, recipe.fast.strength), *loras]:
                if (down := state.get(f"{part}.{name}.lora_A.weight")) is not None:
                    layer.weight += scale * state[f"{part}.{name}.lora_B.weight"] @ down
    length = recipe.backbone.max_sequence_length
    if kind == "hunyuan":
        template = {"template": "{}", "crop_start": 0}
        tokens, pooled, mask = pipeline.encode_prompt(prompt, prompt_template=template, max_sequence_length=length)
        inputs = {"encoder_attention_mask": mask, "pooled_projections": pooled, "guidance": torch.tensor([6000.0])}
    else:
        (tokens, _) = pipeline.encode_prompt(prompt, None, False, max_sequence_length=length)
        inputs = {}
    side = 16 if kind == "wan2.2-5b" else 8
    random = torch.Generator().manual_seed(seed)
    channels = pipeline.transformer.config.in_channels
    frames = (sampling.frames + 3) // 4
    latents = torch.randn(1, channels, frames, sampling.height // side, sampling.width // side, generator=random)
    levels, adds_noise = PUBLISHED[kind]
    for step, (level, following) in enumerate(zip(levels, [*levels[1:], 0])):
        transformer = pipeline.transformer_2 if kind == "wan2.2" and step >= 2 else pipeline.transformer
        velocity = transformer(latents, torch.tensor([1000.0 * level]), tokens, **inputs, return_dict=False)[0]
        clean = latents - level * velocity
        noise = torch.randn(latents.shape, generator=random) if adds_noise else clean + velocity
        latents = (1 - following) * clean + following * noise
    return latents
