"""Samples with plain diffusers, as the reference for our own sampler."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import torch
from diffusers import FlowMatchEulerDiscreteScheduler, HunyuanVideoPipeline, WanPipeline

PROMPTS, SEEDS = ["a person nods in the kitchen", "a man jumps"], [3, 4]


def plain_pipeline(recipe: Any) -> Any:
    """Load the pipeline with plain diffusers, and give it the recipe's scheduler."""
    cls = HunyuanVideoPipeline if recipe.backbone.kind == "hunyuan" else WanPipeline
    pipeline = cls.from_pretrained(recipe.backbone.path, dtype=torch.float32)
    pipeline.set_progress_bar_config(disable=True)
    pipeline.scheduler = scheduler = FlowMatchEulerDiscreteScheduler(shift=recipe.sampling.shift)
    if cls is WanPipeline:  # WanPipeline takes no noise levels. test_as_published.py checks the authors' levels.
        levels = np.linspace(1, 0, recipe.sampling.steps + 1)[:-1]
        scheduler.set_timesteps = partial(scheduler.set_timesteps, sigmas=levels)
    return pipeline


def plain_call(pipeline: Any, recipe: Any, output_type: str = "latent") -> Any:
    """Call the pipeline directly with the recipe's settings, for PROMPTS and SEEDS."""
    sampling = recipe.sampling
    arguments: dict[str, Any] = {"guidance_scale": sampling.guidance_scale}
    if recipe.backbone.kind == "hunyuan":
        arguments["prompt_template"] = {"template": "{}", "crop_start": 0}
        arguments["true_cfg_scale"] = sampling.true_cfg_scale
    if recipe.backbone.kind == "wan2.2":
        arguments["guidance_scale_2"] = 0.75 * sampling.guidance_scale
    if sampling.true_cfg_scale > 1 or recipe.backbone.kind != "hunyuan":
        arguments["negative_prompt"] = [sampling.negative_prompt] * 2
    return pipeline(
        PROMPTS,
        height=sampling.height,
        width=sampling.width,
        num_frames=sampling.frames,
        num_inference_steps=sampling.steps,
        generator=[torch.Generator().manual_seed(seed) for seed in SEEDS],
        max_sequence_length=recipe.backbone.max_sequence_length,
        output_type=output_type,
        **arguments,
    ).frames
