"""Trains a study's SFT adapters, and the baselines DreamBooth, MagicMe and SFT on ground-truth clips.

A study is an experiment that compares training methods on cartoon people. Each of its variants of preference training
continues an SFT adapter, whose settings are a `Start`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import safetensors.torch
import torch
from torch import Tensor

from magicid.laboratory._evaluator import Evaluator
from magicid.laboratory._study_folder import StudyFolder, sft_setting
from magicid.laboratory.clips import Sampler
from magicid.laboratory.methods import TOKENS_COUNT, TOKENS_RATE, Plan
from magicid.laboratory.people import StudySubject, render_true_clips
from magicid.laboratory.repositories import Repositories, captions_of
from magicid.laboratory.tokens import LearningTokens, first_tokens
from magicid.laboratory.training import Examples, Say, Start, Trainer, stacked
from magicid.models.backbones.base import TextEmbeddings
from magicid.recipe import Recipe, Sft
from magicid.schema import Identity
from magicid.training.engine import Engine
from magicid.training.lora import LoraState
from magicid.training.sft import read_examples

TRUE_SEED = 700_000  # The seed offset of rendered training clips, far from the seeds of held-out clips.


@dataclass
class SftStage:
    """Trains and evaluates the methods that need no preference pairs.

    Attributes:
        seed: The training seed.
        people: The people who passed the photo check.
        get_trainer: Returns the study's trainer, which is loaded only if a result is missing.
    """

    plan: Plan
    recipe: Recipe
    seed: int
    people: Sequence[StudySubject]
    training_prompts: Sequence[str]
    folder: StudyFolder
    sampler: Sampler
    evaluator: Evaluator
    device: torch.device
    get_trainer: Callable[[], Trainer]
    log: Say

    def train_starts(self, repositories: Repositories, identities: Sequence[Identity]) -> dict[Start, list[LoraState]]:
        """Train the SFT adapters from which preference training starts, plus the paper's plain SFT as a baseline.

        The result maps each combination of SFT settings to one adapter per person.
        """
        starts = self.folder.starts(self.plan.variants)
        adapters: dict[Start, list[LoraState]] = {}
        # Starts with the same training data share one SFT. The paper's is measured even if no variant starts from it.
        by_data: dict[tuple[int, bool, float, float], list[Start]] = {}
        if self.plan.sft_steps and self.plan.paper_sft:
            by_data[0, False, 0.0, 0.0] = []
        for start in starts:
            by_data.setdefault((start.moving, start.captions, start.pictures, start.picture_shift), []).append(start)
        for (moving, captions, pictures, picture_shift), sharing in sorted(by_data.items()):
            masks: dict[str, Tensor] = {}
            if moving:
                examples = [self._moving_examples(person, captions, moving) for person in self.people]
            else:
                settings = self.recipe.with_overrides({"sft.captions": captions})
                if not sharing:  # the paper's SFT
                    settings = settings.model_copy(update={"sft": _without_masks(settings.sft)})
                examples = [self._photo_examples(repositories, identity, settings) for identity in identities]
                for identity in identities:
                    masks |= repositories.photo_masks(settings, identity)
            method = Start(captions, 0, moving=moving).method
            steps = [start.steps for start in sharing]
            trained = self._train_sft(method, examples, self.plan.sft_steps, steps, pictures, picture_shift, masks)
            adapters |= {start: trained[start.steps] for start in sharing}
        return adapters

    def train_baselines(self) -> None:
        """Train and evaluate those of DreamBooth, MagicMe and the SFT on ground-truth clips that the plan has."""
        for method, at, latent_frames in (
            ("dreambooth", self.plan.frames_steps, 1),
            ("magicme", self.plan.tokens_steps, None),
        ):
            if at:
                examples = []
                for person in self.people:
                    clips = self.sampler.static(person.photos)[:, :, :latent_frames]
                    examples.append(self._examples(clips, captions_of(self.recipe, person, False)))
                self._train_sft(method, examples, at)
        if self.plan.true_steps:
            self._train_on_true_clips(self.plan.true_steps)

    def _photo_examples(self, repositories: Repositories, identity: Identity, settings: Recipe) -> Examples:
        """Return the SFT data that a run makes from a person's photos."""
        photo_clips = repositories.photo_clips(settings, identity)
        clips, texts = read_examples(repositories.run.location, map(vars, photo_clips), settings.sft)
        return Examples(torch.stack(list(clips.values())), list(texts.values()), list(clips))

    def _moving_examples(self, person: StudySubject, captions: bool, copies: int) -> Examples:
        """Return a person's photos as still clips, followed by `copies` moving copies of each."""
        clips = torch.cat([self.sampler.static(person.photos), self.sampler.moving(person.photos, copies)])
        # The copies use the plain prompt, because a caption describes a person who stands still.
        prompts = captions_of(self.recipe, person, captions) + captions_of(self.recipe, person, False) * copies
        return self._examples(clips, prompts)

    def _examples(self, clips: Tensor, prompts: Sequence[str]) -> Examples:
        return Examples(clips, [self.sampler.text(prompt) for prompt in prompts])

    def _train_on_true_clips(self, at: Sequence[int]) -> None:
        """Run SFT on ground-truth rendered clips of each person, and evaluate it after the steps in `at`.

        Each person gets `repository.trained_clips` clips of the training prompts. Real users do not have these clips,
        so the result shows what an adapter for this base model can reach with ideal data.
        """
        count = self.recipe.repository.trained_clips
        prompts = [self.training_prompts[i % len(self.training_prompts)] for i in range(count)]
        first = self.recipe.repository.seed + TRUE_SEED + self.seed * count
        seeds = range(first, first + count)
        clips = [
            self.sampler.backbone.encode_video(render_true_clips(person, prompts, seeds)) for person in self.people
        ]
        self._train_sft("true_clips", [self._examples(latents, prompts) for latents in clips], at)

    def _train_sft(
        self,
        method: str,
        examples: Sequence[Examples],
        at: Sequence[int],
        starts: Sequence[int] = (),
        pictures: float = 0.0,
        picture_shift: float = 0.0,
        masks: Mapping[str, Tensor] | None = None,
    ) -> dict[int, list[LoraState]]:
        """Train and evaluate an SFT adapter for each person, or load the saved adapters if the results already exist.

        Args:
            method: The method's name in the result tables. "magicme" trains identity tokens instead of a plain LoRA.
            examples: Each person's training data.
            at: The steps after which the adapters are evaluated.
            starts: The steps from which preference training will continue. They are evaluated too.
            pictures, picture_shift: The values of the recipe keys with these names in the section `sft`.
            masks: The masks of all people's photos, by clip id. Without them, the training is unmasked.

        Returns:
            For each step in `starts`, one adapter per person. Other evaluated steps may be included.
        """
        at = sorted({*at, *starts})
        changes = {"pictures": pictures, "picture_shift": picture_shift}
        setting = sft_setting(**changes)
        file_stem = "-".join(filter(None, [method, setting, self.folder.rows.suffix]))
        adapter_file = self.folder.rows.folder / f"{file_stem}.safetensors"
        files = [file for step in at for file in self.folder.files(method, setting, step)]
        if all(file.exists() for file in [adapter_file, *files]):
            flat = safetensors.torch.load_file(adapter_file)
            saved = {s: {key[5:]: flat[key] for key in flat if key.startswith(f"{s:04d}/")} for s in starts}
            if all(saved.values()):  # An earlier run may have saved different steps.
                person_indices = range(len(self.people))
                return {
                    s: [{key: stack[key][k] for key in stack} for k in person_indices] for s, stack in saved.items()
                }
        settings = (self.recipe.sft if masks else _without_masks(self.recipe.sft)).model_copy(update=changes)
        train = self._train_tokens if method == "magicme" else partial(self.get_trainer().sft, masks=masks)
        trained = [
            train(f"{method} of {person.name}", clips, texts, settings, at, ids)
            for person, (clips, texts, ids) in zip(self.people, examples)
        ]
        adapters = {step: [snapshots[step] for snapshots in trained] for step in at}
        flat = {f"{s:04d}/{name}": stack for s in starts for name, stack in stacked(adapters[s]).items()}
        safetensors.torch.save_file(flat, adapter_file)
        for step in starts:
            self.folder.save_adapters(method, setting, step, self.people, adapters[step])
        for step in at:
            self.evaluator.evaluate_adapters(method, setting, step, self.people, adapters[step])
        self.evaluator.save_results()
        return adapters

    def _train_tokens(
        self,
        name: str,
        clips: Tensor,
        texts: Sequence[TextEmbeddings],
        settings: Sft,
        at: Sequence[int],
        ids: Sequence[str],
    ) -> dict[int, LoraState]:
        """Train the MagicMe baseline, which learns extra text tokens while the base model stays frozen.

        The arguments and the result have the same meaning as in `Trainer.sft`.
        """
        self.sampler.backbone.load_adapter(None)
        initial = first_tokens(texts[0], TOKENS_COUNT, self.seed).to(self.device)
        tokens = LearningTokens(self.sampler.backbone, initial)
        engine = Engine(tokens, precision=self.recipe.trainer.precision, device=self.device)
        settings = settings.model_copy(update={"learning_rate": TOKENS_RATE})
        snapshots = Trainer(engine, tokens, self.recipe, self.log).sft(name, clips, texts, settings, at, ids)
        return {step: tokens.adapter(trained) for step, trained in snapshots.items()}


def _without_masks(sft: Sft) -> Sft:
    """Return the settings of a baseline, which trains on whole clips even if the recipe's SFT is masked."""
    return sft.model_copy(update={"masked": False, "frames": 0}) if sft.masked else sft
