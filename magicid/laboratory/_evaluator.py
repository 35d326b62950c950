"""Generates a study's clips of the held-out prompts, and submits them for measuring.

A study is an experiment that compares training methods on cartoon people. Results are stored by method, setting (a
label of the changed recipe keys) and training step.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray

from magicid.clips.steering import Steerer
from magicid.laboratory._study_folder import STEERED, StudyFolder
from magicid.laboratory.clips import Sampler
from magicid.laboratory.people import StudySubject, render_true_clips
from magicid.laboratory.rows import EvaluationClip
from magicid.training.lora import LoraState


@dataclass
class Evaluator:
    """Evaluates every method with the same prompts and the same noise.

    Attributes:
        prompts, seeds: The held-out prompts, and the noise seed of each.
        reward_references: The face embeddings toward which steering guides a clip, by the person's name.
    """

    folder: StudyFolder
    sampler: Sampler
    device: torch.device
    prompts: Sequence[str]
    seeds: Sequence[int]
    train_seed: int
    reward_references: Mapping[str, NDArray[np.float32]]

    def evaluate_references(self, subjects: Sequence[StudySubject]) -> None:
        """Evaluate the base model's clips and the ground-truth rendered clips for each person's held-out prompts."""
        frames = self.sampler.decode(self.sampler.sample(None, self.prompts, self.seeds))
        for person in subjects:
            for method, clips in (("base", frames), ("renderer", render_true_clips(person, self.prompts, self.seeds))):
                self.folder.rows.measure(method, "", 0, self._clips_to_evaluate(person, 0, clips), person.name)

    def evaluate_adapters(
        self, method: str, setting: str, step: int, subjects: Sequence[StudySubject], adapters: Sequence[LoraState]
    ) -> None:
        """Generate clips for the held-out prompts with each adapter and submit them for evaluation.

        If the plan also tests other clip lengths, those lengths use only the first quarter of the prompts.
        """
        for frames, file in zip(self.folder.lengths(method, setting, step), self.folder.files(method, setting, step)):
            if file.exists():
                continue
            count = len(self.prompts) if frames is None else max(1, len(self.prompts) // 4)
            clips = []
            for person, adapter in zip(subjects, adapters):
                seeds = self.seeds[:count]
                steering = []
                if method.endswith(STEERED):
                    photos = self.reward_references[person.name]
                    strength = self.folder.recipe.sampling.steering
                    steering = [self._steerer.clip([photos], strength, seed) for seed in seeds]
                latents = self.sampler.sample(adapter, self.prompts[:count], seeds, steering, frames=frames)
                clips += self._clips_to_evaluate(person, self.train_seed, self.sampler.decode(latents))
            self.folder.rows.measure(method, setting, step, clips, self.folder.file_suffix(frames))
        self.folder.rows.collect()

    def save_results(self) -> None:
        """Write the results of all finished evaluations to disk.

        On a CPU, first wait for the unfinished evaluations, because the next training can take hours.
        """
        self.folder.rows.collect(wait=self.device.type == "cpu")

    def _clips_to_evaluate(
        self, person: StudySubject, train_seed: int, clips: NDArray[np.uint8]
    ) -> list[EvaluationClip]:
        """Attach the person, a prompt and a seed to each clip. Clip i gets the i-th held-out prompt and its seed."""
        return [EvaluationClip(person, train_seed, *fields) for fields in zip(self.prompts, self.seeds, clips)]

    @cached_property
    def _steerer(self) -> Steerer:
        return Steerer(self.sampler.backbone)
