"""Samples stills with the adapter that is being trained, on the transformer that the training worker holds.

Stills are single images that show the training's progress. An expert is one of a model's transformers, each of which
handles its own range of noise levels.

A worker holds only one expert, so `denoise` takes only that expert's steps. It draws no global random numbers and
changes no weights.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from magicid.clips.prompts import for_class
from magicid.models.backbones import denoising
from magicid.models.backbones.base import TextEmbeddings
from magicid.models.backbones.token_parallel import unsplit
from magicid.recipe import Stills

if TYPE_CHECKING:
    from magicid.models.backbones.pipeline import PipelineBackbone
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
    clips = backbone.start_batch(text, seeds)
    for row, clip in enumerate(clips):
        clip.resume(clip.latents if start is None else start[row : row + 1], backbone.expert or 0)

    def forward(batch: denoising.ForwardPass) -> Tensor:
        with engine.autocast(), unsplit(engine.transformer):  # A failed still must leave no other worker waiting.
            return batch.run(backbone)

    return denoising.denoise(clips, backbone, forward)
