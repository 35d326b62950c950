"""Generates and scores a study's clip repositories: the clips from which pairs and checkpoints are chosen.

The clips are listed, generated, stored and scored by the code that a run uses, so they have the same ids, pixels and
rewards as in a run.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from torch import Tensor

from magicid import adapters, storage
from magicid.clips import wanted
from magicid.clips.generation import Generator
from magicid.clips.mp4 import read_clip
from magicid.clips.prompts import NEUTRAL_PROMPT, for_class, load_prompts
from magicid.errors import GenerationError
from magicid.laboratory._preparation import Preparation
from magicid.laboratory.measuring import Measuring
from magicid.laboratory.people import CLASS_WORD, StudySubject
from magicid.laboratory.training import Say
from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.recipe import STANDARD, Recipe
from magicid.recipe.needed import rates_still_copies
from magicid.rewards.built_in import OpticalFlow
from magicid.rewards.registry import clip_kinds_by_reward
from magicid.rewards.scoring import with_motion
from magicid.runs.directory import Run
from magicid.schema import Clip, Identity, ScoredClip
from magicid.training.lora import LoraState
from magicid.training.sft import read_masks

_STANDARD_MODE = {"repository.quality": STANDARD, "evaluation.quality": STANDARD}  # A study never uses fast mode.


class _Scoring(NamedTuple):
    """Everything besides a clip's pixels that decides its scores."""

    rewards: tuple[str, ...]
    definition: str
    rates_still_copies: bool


class Repositories:
    """Makes the clips of a study's trainings. People and methods that need the same clip share it.

    Each method takes `settings`, which is the study's recipe with the overrides of the variant that is trained, and
    raises GenerationError if a clip cannot be generated.

    Args:
        run: A scratch directory for the photos, adapters and clips.
        backbone: The study's video model, which gives the recipe, the device and the names of an adapter's tensors.
        say: A callback for progress messages.
    """

    def __init__(self, run: Run, backbone: PipelineBackbone, measuring: Measuring, say: Say) -> None:
        self.run = run
        self.backbone = backbone
        self._measuring = measuring
        self._say = say
        self._preparation = Preparation(run, backbone.recipe)
        self._device = str(backbone.device)
        self._motion = OpticalFlow(backbone.recipe, self._device).network
        self._prompts = [prompt for prompt in load_prompts(backbone.recipe.prompts) if prompt.split == "training"]
        self._generators: dict[tuple[int, int], Generator] = {}  # by the clips' sampling steps and frames
        self._scored: dict[tuple[Clip, _Scoring], ScoredClip] = {}

    def add(self, person: StudySubject, references: list[list[float]] | None = None) -> Identity:
        """Check, mask, caption and store a person's photos as a job does, and return their identity.

        Args:
            references: Face embeddings (N, D) that replace those of the photo check in the result.

        Raises:
            IdentityError: Too few photos are usable.
        """
        identity = self._preparation.check(person)
        for warning in identity.warnings:
            self._say(f"{person.name}: {warning}")
        return identity if references is None else replace(identity, references=references)

    def photo_masks(self, settings: Recipe, identity: Identity) -> dict[str, Tensor]:
        """Return the masks of the person's photo clips by clip id, for `train_sft`."""
        uris = wanted.photo_masks(settings, self.backbone.base_sha256, identity)
        return read_masks(self.run.location, [{"clip_id": name, "mask_uri": uri} for name, uri in uris.items()])

    def photo_clips(self, settings: Recipe, identity: Identity) -> list[Clip]:
        """Return the static clips of the person's photos, without rewards."""
        return self._generate(settings, wanted.static_clips(settings, self.backbone.base_sha256, identity))

    def round_clips(self, settings: Recipe, identity: Identity, adapter: LoraState) -> list[ScoredClip]:
        """Return the photo clips and the clips of an HPO round that starts from `adapter`, with their raw rewards."""
        settings = settings.with_overrides(_STANDARD_MODE)
        if settings.hpo.prompt_contrast:  # A variant may turn it on after the photos were encoded.
            self._generator(settings).store_prompt(NEUTRAL_PROMPT)
        base_sha256 = self.backbone.base_sha256
        clips = wanted.static_clips(settings, base_sha256, identity)
        clips += wanted.round_clips(settings, base_sha256, self._prompts, identity, self._store(adapter))
        return self._score(settings, clips)

    def validation_clips(self, settings: Recipe, identity: Identity, checkpoint: LoraState) -> list[ScoredClip]:
        """Return the clips that validate an HPO checkpoint, with their raw rewards."""
        settings = settings.with_overrides(_STANDARD_MODE)
        file = self._store(checkpoint)
        clips = wanted.candidate_clips(settings, self.backbone.base_sha256, self._prompts, identity, file, step=0)
        return self._score(settings, clips)

    def _store(self, adapter: LoraState) -> wanted.AdapterFile:
        """Write an adapter in the published format, whose hash is part of the ids of its clips."""
        lora = self.backbone.recipe.lora
        data = adapters.to_bytes(self.backbone.lora_state_dict(adapter), lora.rank, lora.alpha)
        sha256 = storage.sha256_bytes(data)
        file = wanted.AdapterFile(f"adapters/{sha256}.safetensors", sha256)
        storage.write_bytes(self.run.path(file.uri), data)
        return file

    def _generator(self, settings: Recipe) -> Generator:
        key = settings.repository.sampling_steps, settings.training_frames
        if key not in self._generators:
            settings = settings.with_overrides(_STANDARD_MODE)
            self._generators[key] = Generator(settings, self.run, job="study", device=self._device)
        return self._generators[key]

    def _generate(self, settings: Recipe, clips: Sequence[Clip]) -> list[Clip]:
        made = list(self._generator(settings).make(clips))
        for clip in made:
            if clip.error:
                raise GenerationError(f"the clip {clip.prompt!r} {clip.error}", "check the plan's settings")
        return made

    def _score(self, settings: Recipe, clips: Sequence[Clip]) -> list[ScoredClip]:
        """Generate and score those of the clips that are new, and return all of them with their raw rewards."""
        kinds = clip_kinds_by_reward(settings)
        definition = settings.rewards.definition
        rates_copies = rates_still_copies(settings.selection)
        scoring = {
            clip: _Scoring(
                tuple(name for name in kinds if clip.kind in kinds[name]),
                definition,
                rates_copies and bool(clip.still_uri),
            )
            for clip in clips
        }
        if missing := [clip for clip in clips if (clip, scoring[clip]) not in self._scored]:
            self._motion.definition = definition  # A variant may override it.
            made = [ScoredClip(**vars(clip), definition=definition) for clip in self._generate(settings, missing)]
            videos = [read_clip(self.run.path(str(clip.video_uri))) for clip in made]
            scored = self._measuring.rewards(made, videos, kinds, rates_copies)
            for request, clip, (frames, _) in zip(missing, scored, videos, strict=True):
                needs_motion = "motion" in scoring[request].rewards
                self._scored[request, scoring[request]] = (
                    with_motion(clip, frames, self._motion) if needs_motion else clip
                )
            self._say(f"{len(missing)} clips generated and scored")
        return [self._scored[clip, scoring[clip]] for clip in clips]


def captions_of(recipe: Recipe, person: StudySubject, captions: bool) -> list[str]:
    """Return one training prompt for each of the person's photos.

    If `captions` is true, each photo uses its own caption. Otherwise, all photos use the recipe's `sft.prompt`.
    """
    return list(person.captions) if captions else [for_class(recipe.sft.prompt, CLASS_WORD)] * len(person.photos)
