"""Keeps version 0.1.0's helpers for experiments working. They are here because `magicid.compat` is a lower layer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

import torch

from magicid.laboratory import repositories
from magicid.laboratory.methods import Plan, Variant
from magicid.laboratory.people import StudySubject, heldout_prompts
from magicid.laboratory.training import Start
from magicid.models.backbones.base import TextEmbeddings, stack_text
from magicid.recipe import Recipe
from magicid.training.loop import to_device
from magicid.world import language


class TextBank:
    """Returns the text embeddings of a batch of prompts on a device, and encodes each prompt only once."""

    def __init__(self, backbone: Any, device: torch.device) -> None:
        self._encode = cache(lambda prompt: to_device(backbone.encode_prompts([prompt]), device))

    def __call__(self, prompts: Sequence[str]) -> TextEmbeddings:
        return stack_text([self._encode(prompt) for prompt in prompts])


def heldout_actions(recipe: Recipe, group: str) -> tuple[list[int], list[int], list[int]]:
    """Return the actions, places and noise seeds of the held-out prompts that name an action and a place."""
    parsed = map(language.parse, heldout_prompts(recipe, group))
    complete = [(action, place) for action, place in parsed if action is not None and place is not None]
    seeds = [recipe.evaluation.seed + index for index in range(len(complete))]
    return [action for action, _ in complete], [place for _, place in complete], seeds


def captions_of(recipe: Recipe, person: StudySubject, clips: int, captions: bool) -> list[str]:
    """Return `clips` prompts: those of the person's photos, and then the plain prompt for each moving copy."""
    prompts = repositories.captions_of(recipe, person, captions)
    plain_prompt = repositories.captions_of(recipe, person, False)[0]
    return prompts + [plain_prompt] * (clips - len(prompts))


def sft_method(moving: int, captions: bool) -> str:
    """Return the name under which the result tables list an SFT."""
    return Start(captions, steps=0, moving=moving).method


def init_plan(
    self: Plan,
    variants: tuple[Variant, ...],
    hpo_steps: tuple[int, ...],
    group: str = "dev",
    people: int = 4,
    prompts: int = 12,
    train_seeds: tuple[int, ...] = (0,),
    sft_steps: tuple[int, ...] = (),
    frames_steps: tuple[int, ...] = (),
    tokens_steps: tuple[int, ...] = (),
    true_steps: tuple[int, ...] = (),
    lengths: tuple[int, ...] = (),
    overrides: Mapping[str, Any] | None = None,
) -> None:
    """Initialise a `Plan` from positional arguments that lack `steered`."""
    Plan.__init__(
        self,
        variants,
        hpo_steps,
        group,
        people,
        prompts,
        train_seeds,
        sft_steps,
        frames_steps,
        tokens_steps,
        true_steps,
        lengths=lengths,
        overrides=overrides or {},
    )
