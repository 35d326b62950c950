"""Runs one study, an experiment that compares training methods, from the people's photos to per-clip metrics.

The stages are the photo check, SFT, clip generation, pair selection, preference training, evaluation and the verdict.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import cached_property, partial
from pathlib import Path

import numpy as np
import safetensors.torch
import torch
from numpy.typing import NDArray
from torch import Tensor

from magicid import storage
from magicid.clips.prompts import for_class, load_prompts
from magicid.clips.steering import Steerer
from magicid.errors import IdentityError, MagicIDError, RecipeError, SelectionError, TrainingError
from magicid.evaluation import _criteria, results
from magicid.evaluation._problems import Problem, State, state_of
from magicid.evaluation._samples import SampleFactory
from magicid.laboratory import _verdicts
from magicid.laboratory._overrides import check_overrides
from magicid.laboratory._stills import check_learned_face
from magicid.laboratory.clips import Sampler
from magicid.laboratory.measuring import Measuring
from magicid.laboratory.methods import TOKENS_COUNT, TOKENS_RATE, Plan, Variant
from magicid.laboratory.people import CLASS_WORD, StudySubject, acting, heldout_prompts, in_one_room, people
from magicid.laboratory.repositories import Repositories, captions_of
from magicid.laboratory.rounds import Round, Rounds
from magicid.laboratory.rows import Asked, Rows
from magicid.laboratory.tokens import LearningTokens, first_tokens
from magicid.laboratory.training import Examples, Say, Start, Trainer, stacked
from magicid.models.backbones import load_backbone
from magicid.models.backbones.base import TextEmbeddings
from magicid.recipe import Recipe, Sft
from magicid.recipe.hashing import Hash
from magicid.runs.directory import Run
from magicid.schema import Identity, MetricRow
from magicid.training.engine import Engine
from magicid.training.lora import LoraState
from magicid.training.sft import read_examples

STEERED = "_steered"  # The method name suffix for clips generated with steering.
SEEDED = ("repository", "sft", "hpo")  # The recipe sections whose seed changes with the training seed.
TRUE_SEED = 700_000  # The seed offset of rendered training clips, far from the seeds of held-out clips.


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
        self._measures_as_a_job = True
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

    @cached_property
    def references(self) -> dict[str, tuple[NDArray[np.float32], NDArray[np.float32]]]:
        """The result of `Measuring.references` for each person's name."""
        embeddings = self._measuring.references([person.photos for person in self.people])
        return {person.name: pair for person, pair in zip(self.people, embeddings)}

    # ---- study ------------------------------------------------------------------------------------------------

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
            identities = self._prepare(repositories)
            self._evaluate_references()
            trained = self._train_sft_starts(repositories, identities)
            self._train_baselines()
            for variant in self.plan.variants:
                if not self._is_measured(variant):
                    self._train_preferences(variant, trained[self._start(variant)], repositories, identities)
        return self.rows.read()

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
        self._measures_as_a_job = "sft" in stored  # The rows of one folder must stay comparable.
        if not self._measures_as_a_job:
            self._log(
                f"{self.rows.folder} is from version 0.5.0 or earlier, so its clips are still measured unencoded and "
                "against the renderer; for a job's metrics and verdicts, choose another output folder"
            )

    def _start(self, variant: Variant) -> Start:
        return Start.of(self._settings(variant))

    def _starts(self, variants: Sequence[Variant]) -> list[Start]:
        return sorted({self._start(variant) for variant in variants})

    def _is_measured(self, variant: Variant) -> bool:
        if self._total_steps(variant) and self._measures_as_a_job:
            if not (verdicts := self._verdict_file(variant)).exists():
                return False
            if set(_verdicts.Verdicts.read(verdicts).states) == {State.FAILED}:  # There are no clips.
                return True
        return all(
            file.exists()
            for method in self._methods(variant)
            for step in self._total_steps(variant)
            for file in self._files(method, variant.setting, step)
        )

    def _last_file(self, variant: Variant) -> Path:
        return self.rows.file(variant.method, variant.setting, max(self._total_steps(variant)))

    def _verdict_file(self, variant: Variant) -> Path:
        return self._last_file(variant).with_suffix(_verdicts.SUFFIX)

    def _methods(self, variant: Variant) -> list[str]:
        """Return the method names under which the variant is evaluated."""
        return [variant.method, *([f"{variant.method}{STEERED}"] if self.plan.steered else [])]

    def _total_steps(self, variant: Variant) -> list[int]:
        """Return the steps, counted from the start of SFT, under which the variant's results are listed.

        The people of a validated variant train for different numbers of steps, so it is listed under the upper limit.
        """
        settings = self._settings(variant)
        at = self._hpo_steps(variant)
        if variant.validated:
            return [settings.sft.steps + settings.hpo.rounds * settings.hpo.steps]
        return [settings.sft.steps + (variant.rounds - 1) * max(at) + step for step in at]

    def _hpo_steps(self, variant: Variant) -> tuple[int, ...]:
        """Return the steps of its last HPO round after which the variant is evaluated."""
        return variant.steps or self.plan.hpo_steps

    def _settings(self, variant: Variant) -> Recipe:
        return self.recipe.with_overrides(dict(variant.overrides))

    # ---- stages -----------------------------------------------------------------------------------------------

    def _prepare(self, repositories: Repositories) -> list[Identity]:
        """Check all photos, keep the people who pass in `people`, and return their identities."""
        preparation = repositories._preparation
        identities = []
        for person in self.people:
            try:
                identities.append(repositories.add(person))
            except IdentityError as error:
                self._rejected[person.name] = self._failure(person.name, error)
        if not identities:
            raise IdentityError("no person passed the photo check", "check the recipe's section `identities`")
        self.people = [preparation.as_stored(person) for person in self.people if person.name not in self._rejected]
        for person, identity in zip(self.people, identities):
            self._reward_references[person.name] = np.asarray(identity.references, np.float32)
            self._metric_references[person.name] = (
                preparation.sample_factory(person) if self._measures_as_a_job else self.references[person.name][1]
            )
        return identities

    def _failure(self, name: str, error: MagicIDError) -> list[Problem]:
        self._log(f"{name} failed: {error.problem}")
        return [Problem("training_failed", error.problem, error.action)]

    def _evaluate_references(self) -> None:
        """Evaluate the base model's clips and the ground-truth rendered clips for each person's held-out prompts."""
        frames = self.sampler.decode(self.sampler.sample(None, self.prompts, self.seeds))
        for person in self.people:
            for method, clips in (("base", frames), ("renderer", acting(person, self.prompts, self.seeds))):
                self.rows.measure(method, "", 0, self._clips_to_evaluate(person, 0, clips), person.name)

    def _train_sft_starts(
        self, repositories: Repositories, identities: Sequence[Identity]
    ) -> dict[Start, list[LoraState]]:
        """Train the SFT adapters from which preference training starts, plus the paper's plain SFT as a baseline.

        The result maps each combination of SFT settings to one adapter per person.
        """
        starts = self._starts(self.plan.variants)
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

    def _train_baselines(self) -> None:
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

    def _train_on_true_clips(self, at: Sequence[int]) -> None:
        """Run SFT on ground-truth rendered clips of each person, and evaluate it after the steps in `at`.

        Each person gets `repository.trained_clips` clips of the training prompts. Real users do not have these clips,
        so the result shows what an adapter for this base model can reach with ideal data.
        """
        count = self.recipe.repository.trained_clips
        prompts = [self.training[i % len(self.training)] for i in range(count)]
        first = self.recipe.repository.seed + TRUE_SEED + self.seed * count
        seeds = range(first, first + count)
        clips = [self.sampler.backbone.encode_video(acting(person, prompts, seeds)) for person in self.people]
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
        setting = _sft_setting(**changes)
        adapter_file = self.rows.folder / f"{'-'.join(filter(None, [method, setting, self.rows.suffix]))}.safetensors"
        files = [file for step in at for file in self._files(method, setting, step)]
        if all(file.exists() for file in [adapter_file, *files]):
            flat = safetensors.torch.load_file(adapter_file)
            saved = {s: {key[5:]: flat[key] for key in flat if key.startswith(f"{s:04d}/")} for s in starts}
            if all(saved.values()):  # An earlier run may have saved different steps.
                person_indices = range(len(self.people))
                return {
                    s: [{key: stack[key][k] for key in stack} for k in person_indices] for s, stack in saved.items()
                }
        settings = (self.recipe.sft if masks else _without_masks(self.recipe.sft)).model_copy(update=changes)
        train = self._train_tokens if method == "magicme" else partial(self._trainer.sft, masks=masks)
        trained = [
            train(f"{method} of {person.name}", clips, texts, settings, at, ids)
            for person, (clips, texts, ids) in zip(self.people, examples)
        ]
        adapters = {step: [snapshots[step] for snapshots in trained] for step in at}
        flat = {f"{s:04d}/{name}": stack for s in starts for name, stack in stacked(adapters[s]).items()}
        safetensors.torch.save_file(flat, adapter_file)
        for step in starts:
            self._save_adapters(method, setting, step, self.people, adapters[step])
        for step in at:
            self._evaluate_adapters(method, setting, step, self.people, adapters[step])
        self._save_results()
        return adapters

    @cached_property
    def _trainer(self) -> Trainer:
        return Trainer.load(self.recipe, self.device, self._log)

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
        snapshots = Trainer(engine, tokens, self.recipe, self._log).sft(name, clips, texts, settings, at, ids)
        return {step: tokens.adapter(trained) for step, trained in snapshots.items()}

    @cached_property
    def _steerer(self) -> Steerer:
        return Steerer(self.sampler.backbone)

    def _train_preferences(
        self,
        variant: Variant,
        adapters: Sequence[LoraState],
        repositories: Repositories,
        identities: Sequence[Identity],
    ) -> None:
        """Run preference training for each person from their SFT adapter, and evaluate the results.

        A person who would fail in a job gets no clips, and fails in the verdicts. For a validated variant, the outcome
        of each person's rounds is written to a JSON file next to the metrics.
        """
        settings = self._settings(variant)
        steps = self._total_steps(variant)
        trained: dict[str, list[LoraState]] = {}  # Each person's adapter for each of `steps`.
        outcomes: dict[str, list[dict[str, object]]] = {}
        problems = dict(self._rejected)
        for person, identity, adapter in zip(self.people, identities, adapters):
            name = " ".join(filter(None, [variant.method, variant.setting, "of", person.name]))
            rounds = Rounds(name, identity, settings, adapter, self._trainer, repositories)
            try:
                if self._measures_as_a_job:  # An older folder's other variants include the people who fail this check.
                    check_learned_face(rounds)
                snapshots, history = self._run_rounds(variant, rounds)
                if variant.validated:
                    outcomes[person.name] = [asdict(outcome) for outcome in history]
                if not snapshots:
                    raise SelectionError("no preference pair could be made", "raise repository.trained_clips")
            except (SelectionError, TrainingError) as error:
                problems[person.name] = self._failure(name, error)
            else:
                trained[person.name] = snapshots
                problems[person.name] = _verdicts.validation_problems(settings, history) if variant.validated else []
        if outcomes:
            file = self.rows.file(variant.method, variant.setting, steps[0]).with_suffix(".json")
            storage.write_json(str(file), outcomes)
        trained_people = [person for person in self.people if person.name in trained]
        for step, step_adapters in zip(steps, zip(*trained.values())):
            self._save_adapters(variant.method, variant.setting, step, trained_people, step_adapters)
            for method in self._methods(variant):
                self._evaluate_adapters(method, variant.setting, step, trained_people, step_adapters)
        self.rows.collect(wait=True)
        if self._measures_as_a_job:
            self._write_verdicts(variant, problems)

    def _run_rounds(self, variant: Variant, rounds: Rounds) -> tuple[list[LoraState], list[Round]]:
        """Return the adapter at each of the variant's steps, or none without pairs, and the validated rounds."""
        if variant.validated:
            published, history = rounds.validated()
            return [published] if published else [], history
        snapshots = rounds.fixed(variant.rounds, self._hpo_steps(variant))
        return [snapshots[step] for step in self._hpo_steps(variant) if snapshots], []

    def _write_verdicts(self, variant: Variant, training_problems: Mapping[str, list[Problem]]) -> None:
        """Store each person's problems from the training, together with those of their held-out clips."""
        start = self._start(variant)
        sft_setting = _sft_setting(pictures=start.pictures, picture_shift=start.picture_shift)
        files = self._last_file(variant), self.rows.file(start.method, sft_setting, start.steps)
        problems = dict(training_problems)
        for name, earlier in training_problems.items():
            if state_of(earlier) != State.FAILED:
                own, sft = ([row for row in results.read([str(file)]) if row.identity_id == name] for file in files)
                base = results.read([str(self.rows.file("base", "", 0, name))])
                problems[name] = _criteria.measure(self.recipe.evaluation, own, base, sft).problems + earlier
        verdicts = _verdicts.Verdicts(variant.method, variant.setting, max(self._total_steps(variant)), problems)
        verdicts.write(self._verdict_file(variant))

    def _save_adapters(
        self, method: str, setting: str, step: int, subjects: Sequence[StudySubject], adapters: Sequence[LoraState]
    ) -> None:
        """Write one file per person, which the modules `together` and `colours` can read."""
        for person, adapter in zip(subjects, adapters):
            file = self.rows.file(method, setting, step, f"{self.rows.suffix}-{person.name}")
            safetensors.torch.save_file(adapter, file.with_suffix(".safetensors"))

    # ---- clips ------------------------------------------------------------------------------------------------

    def _evaluate_adapters(
        self, method: str, setting: str, step: int, subjects: Sequence[StudySubject], adapters: Sequence[LoraState]
    ) -> None:
        """Generate clips for the held-out prompts with each adapter and submit them for evaluation.

        If the plan also tests other clip lengths, those lengths use only the first quarter of the prompts.
        """
        for frames, file in zip(self._lengths(method, setting, step), self._files(method, setting, step)):
            if file.exists():
                continue
            count = len(self.prompts) if frames is None else max(1, len(self.prompts) // 4)
            clips = []
            for person, adapter in zip(subjects, adapters):
                seeds = self.seeds[:count]
                steering = []
                if method.endswith(STEERED):
                    photos = self._reward_references[person.name]
                    strength = self.recipe.sampling.steering
                    steering = [self._steerer.clip([photos], strength, seed) for seed in seeds]
                latents = self.sampler.sample(adapter, self.prompts[:count], seeds, steering, frames=frames)
                clips += self._clips_to_evaluate(person, self.seed, self.sampler.decode(latents))
            self.rows.measure(method, setting, step, clips, self._file_suffix(frames))
        self.rows.collect()

    def _clips_to_evaluate(self, person: StudySubject, train_seed: int, clips: NDArray[np.uint8]) -> list[Asked]:
        """Attach the person, a prompt and a seed to each clip. Clip i gets the i-th held-out prompt and its seed."""
        return [Asked(person, train_seed, *fields) for fields in zip(self.prompts, self.seeds, clips)]

    def _save_results(self) -> None:
        """Write the results of all finished evaluations to disk.

        On a CPU, first wait for the unfinished evaluations, because the next training can take hours.
        """
        self.rows.collect(wait=self.device.type == "cpu")

    def _lengths(self, method: str, setting: str, step: int) -> list[int | None]:
        """Return the clip lengths, in frames, at which a method is evaluated after `step`.

        The list always starts with None, which stands for the recipe's length. The lengths in `plan.lengths` are added
        only if `setting` is empty and `step` is the one that `_length_test_step` chooses for the method.
        """
        return [None, *(self.plan.lengths if not setting and step == self._length_test_step(method) else ())]

    def _file_suffix(self, frames: int | None) -> str:
        return f"{frames}frames-{self.rows.suffix}" if frames else self.rows.suffix

    def _files(self, method: str, setting: str, step: int) -> list[Path]:
        """Return the paths of the result files for a method, setting and step, one per evaluated clip length."""
        lengths = self._lengths(method, setting, step)
        return [self.rows.file(method, setting, step, self._file_suffix(frames)) for frames in lengths]

    def _length_test_step(self, method: str) -> int | None:
        """Return the step at which a method is also evaluated at other clip lengths, or None if it never is."""
        if method == "dreambooth":
            return max(self.plan.frames_steps, default=None)
        if method.startswith("sft"):
            return max(self.plan.sft_steps, default=None)
        return self.recipe.sft.steps + max(self.plan.hpo_steps, default=0) if method == "hpo" else None


def _sft_setting(**changes: float) -> str:
    """Return the label under which the results list an SFT with these keys of the section `sft`."""
    return ", ".join(f"sft.{key}={value:g}" for key, value in changes.items() if value)


def _without_masks(sft: Sft) -> Sft:
    """Return the settings of a baseline, which trains on whole clips even if the recipe's SFT is masked."""
    return sft.model_copy(update={"masked": False, "frames": 0}) if sft.masked else sft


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
