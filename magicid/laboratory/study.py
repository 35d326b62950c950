"""Runs one study, an experiment that compares training methods, from the people's photos to per-clip metrics.

The stages are the photo check, SFT, clip generation, pair selection, preference training, evaluation and the verdict.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from magicid import storage
from magicid.clips.prompts import for_class, load_prompts
from magicid.errors import IdentityError, RecipeError
from magicid.evaluation._problems import Problem
from magicid.evaluation._samples import SampleFactory
from magicid.laboratory._evaluator import Evaluator
from magicid.laboratory._hpo_stage import HpoStage, report_failure
from magicid.laboratory._overrides import check_overrides
from magicid.laboratory._sft_stage import SftStage
from magicid.laboratory._study_folder import StudyFolder
from magicid.laboratory.clips import Sampler
from magicid.laboratory.measuring import Measuring
from magicid.laboratory.methods import Plan
from magicid.laboratory.people import CLASS_WORD, heldout_prompts, in_one_room, people
from magicid.laboratory.repositories import Repositories
from magicid.laboratory.rows import Rows
from magicid.laboratory.training import Say, Trainer
from magicid.models.backbones import load_backbone
from magicid.recipe import Recipe
from magicid.recipe.hashing import Hash
from magicid.runs.directory import Run
from magicid.schema import Identity, MetricRow

SEEDED = ("repository", "sft", "hpo")  # The recipe sections whose seed changes with the training seed.


class Study:
    """Trains and evaluates every method in `plan` for one training seed.

    Results that are already in `out` are reused, and their training is skipped.

    Args:
        seed: One of the plan's training seeds.
        recipe: The base recipe, to which each variant applies its overrides.
        out: The output folder. It gets one file of per-clip metrics for each method, setting and step.
        say: A callback for progress messages.

    Raises:
        RecipeError: A variant has an override that would not take effect.
    """

    def __init__(
        self,
        plan: Plan,
        seed: int,
        recipe: Recipe,
        measuring: Measuring,
        out: Path,
        device: str = "cpu",
        say: Say = print,
    ) -> None:
        check_overrides(plan, recipe)
        self.plan = plan
        self.seed = seed
        self.recipe = recipe
        self._measuring = measuring
        self._log = say
        self.device = torch.device(device)
        torch.set_float32_matmul_precision("high")  # Enable TF32 on GPUs. CPUs are unaffected.
        self.sampler = Sampler(load_backbone(recipe, device=device))
        self.training = [for_class(p.text, CLASS_WORD) for p in load_prompts(recipe.prompts) if p.split == "training"]
        heldout = heldout_prompts(recipe, plan.group)
        if len(heldout) < plan.prompts:
            raise ValueError(f"the plan needs {plan.prompts} prompts, but its group has only {len(heldout)}; use fewer")
        self.prompts = heldout[: plan.prompts]
        self.seeds = [recipe.evaluation.seed + i for i in range(plan.prompts)]
        self.people = people(plan.group, plan.people)
        if plan.one_room:
            self.people = [replace(in_one_room(person), captions=()) for person in self.people]
        # The photo check fills these three, by the people's names.
        self._rejected: dict[str, list[Problem]] = {}
        self._reward_references: dict[str, NDArray[np.float32]] = {}
        self._metric_references: dict[str, SampleFactory | NDArray[np.float32]] = {}
        self.rows = Rows(
            out,
            measuring,
            self._metric_references,
            fps=recipe.sampling.fps,
            base_sha256=self.sampler.backbone.base_sha256,
            suffix=f"seed{seed}",
        )
        self._folder = StudyFolder(plan, recipe, self.rows)

    @cached_property
    def references(self) -> dict[str, tuple[NDArray[np.float32], NDArray[np.float32]]]:
        """The result of `Measuring.references` for each person's name."""
        embeddings = self._measuring.references([person.photos for person in self.people])
        return {person.name: pair for person, pair in zip(self.people, embeddings)}

    def run(self) -> list[MetricRow]:
        """Run the parts of the study that have no results yet, and return the metrics of all clips in the folder.

        Raises:
            RecipeError: The folder contains results from different settings.
            IdentityError: No person has enough usable photos.
        """
        self.rows.folder.mkdir(parents=True, exist_ok=True)
        self._check_folder_settings()
        with tempfile.TemporaryDirectory(prefix="magicid-study-") as scratch:
            repositories = Repositories(Run(scratch), self.sampler.backbone, self._measuring, self._log)
            identities = self._check_photos(repositories)
            self._train_and_evaluate(repositories, identities)
        return self.rows.read()

    def _train_and_evaluate(self, repositories: Repositories, identities: Sequence[Identity]) -> None:
        """Evaluate the base model, and then train and evaluate the SFT adapters, the baselines and the variants."""
        folder = self._folder
        evaluator = Evaluator(
            folder, self.sampler, self.device, self.prompts, self.seeds, self.seed, self._reward_references
        )
        evaluator.evaluate_references(self.people)

        sft = SftStage(
            plan=self.plan,
            recipe=self.recipe,
            seed=self.seed,
            people=self.people,
            training_prompts=self.training,
            folder=folder,
            sampler=self.sampler,
            evaluator=evaluator,
            device=self.device,
            get_trainer=lambda: self._trainer,
            log=self._log,
        )
        sft_adapters = sft.train_starts(repositories, identities)
        sft.train_baselines()

        hpo = HpoStage(self.people, self._rejected, folder, evaluator, lambda: self._trainer, self._log)
        for variant in self.plan.variants:
            if not folder.is_measured(variant):
                hpo.train(variant, sft_adapters[folder.start(variant)], repositories, identities)

    def _check_folder_settings(self) -> None:
        """Raise RecipeError if the output folder holds results from different settings, ignoring training seeds."""
        settings_hash = settings_sha256(self.recipe, self.rows.base_sha256, steered=self.plan.steered)
        file = str(self.rows.folder / "settings.json")
        sft = self.recipe.sft
        unhashed = {
            "auto_caption": self.plan.one_room and sft.auto_caption,
            "min_likeness": sft.min_likeness,
            **self.recipe.model_dump(mode="json", include={"identities", "stills"}),  # These decide who is trained.
        }
        if not storage.exists(file):
            storage.write_json(file, {"sha256": settings_hash, "sft": unhashed})
        stored = storage.read_json(file)
        if stored["sha256"] != settings_hash or stored.get("sft", unhashed) != unhashed:
            raise RecipeError(
                f"{self.rows.folder} contains results from different settings or a different base model",
                "choose another output folder",
            )
        self._folder.measures_as_a_job = "sft" in stored  # The rows of one folder must stay comparable.
        if not self._folder.measures_as_a_job:
            self._log(
                f"{self.rows.folder} is from version 0.5.0 or earlier, so its clips are still measured unencoded and "
                "against the renderer; for a job's metrics and verdicts, choose another output folder"
            )

    def _check_photos(self, repositories: Repositories) -> list[Identity]:
        """Check all photos, keep the people who pass in `people`, and return their identities."""
        preparation = repositories._preparation
        identities = []
        for person in self.people:
            try:
                identities.append(repositories.add(person))
            except IdentityError as error:
                self._rejected[person.name] = report_failure(person.name, error, self._log)
        if not identities:
            raise IdentityError("no person passed the photo check", "check the recipe's section `identities`")
        self.people = [preparation.as_stored(person) for person in self.people if person.name not in self._rejected]
        for person, identity in zip(self.people, identities):
            self._reward_references[person.name] = np.asarray(identity.references, np.float32)
            self._metric_references[person.name] = (
                preparation.sample_factory(person)
                if self._folder.measures_as_a_job
                else self.references[person.name][1]
            )
        return identities

    @cached_property
    def _trainer(self) -> Trainer:
        return Trainer.load(self.recipe, self.device, self._log)


def settings_sha256(recipe: Recipe, base_sha256: str, *, steered: bool) -> str:
    """Return the hash that marks a study's folder. It omits training seeds and keys that the study does not use.

    Omitting unused keys also lets a study continue in a folder from a release that did not have them.
    """
    sections = recipe.hashed(Hash.STUDY)
    if not steered:  # This depends on the plan, which a mark on the field cannot see.
        del sections["sampling"]["steering"]
    if not recipe.rewards.extra:
        sections["selection"].pop("reward_pairs", None)
    return storage.sha256_json({**sections, "base_sha256": base_sha256})


def clock() -> Say:
    """Return a logging function that prints each message with the seconds elapsed since this call."""
    started = time.monotonic()
    return lambda text: print(f"[{time.monotonic() - started:6.1f} s] {text}", flush=True)
