"""The scored clips that preferences are made of, adapter by adapter: what a run keeps in its folders, in memory."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from magicid import schema
from magicid.clips.prompts import for_class
from magicid.clips.wanted import sampling_steps
from magicid.laboratory.clips import Sampler
from magicid.laboratory.measuring import Measuring
from magicid.laboratory.people import CLASS_WORD, Person
from magicid.laboratory.training import Say
from magicid.recipe import Recipe
from magicid.rewards.dynamics import MotionReward
from magicid.rewards.identity import by_frame
from magicid.rewards.selection import with_identity_reward, with_stills
from magicid.schema import ScoredClip
from magicid.training.lora import LoraState

TRAINED_SEED = 500_000  # of V_t, beyond the seed of V_s: far from those of held-out clips


class Start(NamedTuple):
    """Where preference training begins: what the SFT saw, and the clips that are made with it.

    Attributes:
        captions: whether photos have their own.
        steps: of the SFT.
        pictures: share of them on single frames.
        clips, sampling_steps: of V_t; None, the recipe's.
        moving: number of moving copies of each photo that the SFT also trained on.
    """

    captions: bool
    steps: int
    pictures: float = 0.0
    clips: int | None = None
    sampling_steps: int | None = None
    moving: int = 0

    @classmethod
    def of(cls, settings: Recipe) -> Start:
        """Of a variant's settings."""
        sft, steps = settings.sft, sampling_steps(settings, schema.TRAINED_CLIP)
        return cls(sft.captions, sft.steps, sft.pictures, settings.repository.trained_clips, steps, sft.moving)

    @property
    def method(self) -> str:
        """The SFT, as the tables name it."""
        return "sft" + "_moving" * bool(self.moving) + "_captions" * self.captions


class Repositories:
    """Makes what an SFT adapter's pairs are chosen from; V_s is made once for all.

    Attributes:
        latents: clip id -> (C, F, H, W), of all that was made.

    Args:
        prompts: of the training split, with the class word in them.
        references: name -> unit embeddings (P, D) of the person's photos, by the reward's recogniser.
        people: whose adapters `make` gets, in this order.
        seed: of the training.
        say: told how far it is.
        compared: whether any pair may have a photo or a clip of the base model; if none may, V_s and V_id are left out.
    """

    def __init__(
        self,
        recipe: Recipe,
        sampler: Sampler,
        motion: MotionReward,
        measuring: Measuring,
        prompts: Sequence[str],
        references: Mapping[str, NDArray[np.float32]],
        people: Sequence[Person],
        seed: int,
        say: Say,
        compared: bool = True,
    ) -> None:
        self.recipe, self.sampler, self._motion, self.measuring = recipe, sampler, motion, measuring
        self.prompts, self.references, self.people = prompts, references, people
        self.seed, self._say, self.compared = seed, say, compared
        self.latents: dict[str, Tensor] = {}
        self._base_clips: dict[int, list[ScoredClip]] = {}

    def make(self, start: Start, trained: Sequence[LoraState], static: Sequence[Tensor]) -> list[list[ScoredClip]]:
        """V_s, V_t, V_id and V_still of each adapter, scored.

        Args:
            start: how the adapters came to be.
            trained: the adapters.
            static: latents (P, C, F, H, W) of each person's photos held still.
        """
        settings = self.recipe.repository
        steps = start.sampling_steps or sampling_steps(self.recipe, schema.TRAINED_CLIP)
        if self.compared and steps not in self._base_clips:
            prompts = [self.prompts[i % len(self.prompts)] for i in range(settings.base_clips)]
            seeds = [settings.seed + i for i in range(settings.base_clips)]
            clips = wanted(schema.BASE_CLIP, None, prompts, seeds, training=str(steps))
            self._base_clips[steps] = self._scored(clips, self.sampler.sample(None, prompts, seeds, steps=steps))
        number = start.clips or settings.trained_clips
        prompts = [self.prompts[i % len(self.prompts)] for i in range(number)]
        seeds = [settings.seed + TRAINED_SEED + i for i in range(number)]
        # Clip ids decide the order of pairs, so the ids behind the published results must not name `moving`.
        named = start if start.moving else start[:-1]
        training = f"{'-'.join(map(str, named))}/{self.seed}/{self.recipe.sft.learning_rate:g}"
        clips, latents = [], []
        for person, adapter, photos in zip(self.people, trained, static):
            clips += wanted(schema.TRAINED_CLIP, person.name, prompts, seeds, training=training)
            latents.append(self.sampler.sample(adapter, prompts, seeds, steps=steps))
            if self.compared:
                captions = captions_of(self.recipe, person, start.captions)
                clips += wanted(schema.STATIC_CLIP, person.name, captions, [0] * len(photos), training=training)
                latents.append(photos)
        scored = self._scored(clips, torch.cat(latents))
        self._say(f"repository after {start.steps} steps: {len(scored)} clips")
        found = []
        for person in self.people:
            own = [clip for clip in scored if clip.identity_id == person.name]
            usable = with_stills([*self._base_clips.get(steps, []), *own])
            found.append(with_identity_reward(usable, self.references[person.name]))
        return found

    def _scored(self, clips: Sequence[ScoredClip], latents: Tensor) -> list[ScoredClip]:
        """The clips with raw rewards and embeddings, their latents kept, and of V_t also those of V_still.

        R_id is still to be taken against a person.
        """
        frames = self.sampler.decode(latents)
        held = [clip.still_uri is not None for clip in clips]
        futures = self.measuring.rewards(frames, [clip.prompt for clip in clips], held, self.recipe.sampling.fps)
        motions = self._motion.score_many(frames)
        scored = [
            dataclasses.replace(
                clip,
                embeddings=by_frame(found.embeddings),
                landmarks=by_frame(found.landmarks),
                motion_reward=motion,
                semantics_reward=found.semantics,
                still_semantics=found.still_semantics,
            )
            for clip, motion, found in zip(clips, motions, (one for future in futures for one in future.result()))
        ]
        self._keep(clips, latents)
        stills = with_stills(scored)[len(scored) :]
        rows = np.flatnonzero(held)
        for start in range(0, len(rows), 60):
            part = slice(start, start + 60)
            still = np.repeat(frames[rows[part], :1], frames.shape[1], axis=1)
            self._keep(stills[part], self.sampler.backbone.encode_video(still))
        return scored

    def _keep(self, clips: Sequence[ScoredClip], latents: Tensor) -> None:
        for clip, own in zip(clips, latents, strict=True):
            assert clip.clip_id not in self.latents, f"{clip.clip_id} is there already"
            self.latents[clip.clip_id] = own


def wanted(
    kind: str, owner: str | None, prompts: Sequence[str], seeds: Sequence[int], *, training: str = ""
) -> list[ScoredClip]:
    """Clips to be made; `training` tells the adapters of one person apart."""
    return [
        ScoredClip(
            clip_id=f"{kind}/{owner or 'base'}/{training}/{number}",
            kind=kind,
            identity_id=owner,
            method={schema.BASE_CLIP: "base", schema.STATIC_CLIP: "photo"}.get(kind, "sft"),
            prompt_id="",
            prompt=prompt,
            seed=seed,
            latents_uri="memory",
            text_uri="memory",
            still_uri="memory" if kind == schema.TRAINED_CLIP else None,
        )
        for number, (prompt, seed) in enumerate(zip(prompts, seeds))
    ]


def captions_of(recipe: Recipe, person: Person, captions: bool) -> list[str]:
    """Of a person's photos."""
    return list(person.captions) if captions else [for_class(recipe.sft.prompt, CLASS_WORD)] * len(person.photos)
