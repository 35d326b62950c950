"""Samples stills with the adapter that is being trained, on the transformer that the training worker holds.

A worker has no text encoder and only one expert, so it cannot call the diffusers pipeline. `denoise` follows the same
schedule and guidance, but only through the noise levels of the expert in memory. It draws no global random numbers and
changes no weights.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from magicid.backbones.base import TextEmbeddings
from magicid.backbones.encoding import NEGATIVE_PREFIX
from magicid.clips.prompts import for_class
from magicid.recipe import Stills
from magicid.training.loop import to_device

if TYPE_CHECKING:
    from magicid.backbones.pipeline import PipelineBackbone
    from magicid.training.engine import Engine


def still_prompts(settings: Stills, class_word: str) -> list[str]:
    """Return the prompt of each still of a step, for a person with this class word (such as "woman")."""
    return [for_class(text, class_word) for text in itertools.islice(itertools.cycle(settings.prompts), settings.count)]


@torch.no_grad()
def denoise(
    engine: Engine, backbone: PipelineBackbone, text: TextEmbeddings, seeds: Sequence[int], start: Tensor | None = None
) -> Tensor:
    """Take the denoising steps of B stills that belong to the expert in memory, and return latents (B, C, F, H, W).

    The result is clean if that is the model's last or only expert. Under ZeRO-3, all workers must call this together.

    Args:
        text: the embeddings of B prompts, including the negative prompt's if the model uses one.
        start: the previous expert's result. None starts from the seeds' noise.
    """
    settings = backbone.recipe.stills
    backbone = backbone.with_sampling(frames=settings.frames, steps=settings.steps or backbone.recipe.sampling.steps)
    sampling = backbone.recipe.sampling
    noise, scheduler = backbone.start_clips(seeds)
    scheduler.set_timesteps(sampling.steps)
    latents = noise if start is None else start
    text = to_device(text, engine.device)
    negative = {name.removeprefix(NEGATIVE_PREFIX): text[name] for name in text if name.startswith(NEGATIVE_PREFIX)}
    guidance = backbone.model.true_guidance(sampling, backbone.expert or 0)
    for timestep, (sigma, next_sigma) in zip(scheduler.timesteps, itertools.pairwise(scheduler.sigmas)):
        expert = int(timestep < 1000 * backbone.boundary)
        if expert != backbone.expert:
            continue
        sigmas = sigma.expand(len(seeds))
        with engine.autocast():
            velocity = backbone.predict_velocity(latents, sigmas, text, sampling.guidance_scale)
            if guidance > 1:
                unguided = backbone.predict_velocity(latents, sigmas, negative, sampling.guidance_scale)
                velocity = unguided + guidance * (velocity - unguided)
        latents = latents + float(next_sigma - sigma) * velocity
    return latents
