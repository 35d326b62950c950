"""One study, from the people to the rows: SFT, repository, selection, preference training, held-out clips."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

import numpy as np
import safetensors.torch
import torch
from numpy.typing import NDArray
from torch import Tensor

from magicid import storage
from magicid.backbones import load_backbone
from magicid.backbones.base import TextEmbeddings
from magicid.clips.prompts import for_class, load_prompts
from magicid.clips.steering import Steerer
from magicid.errors import RecipeError
from magicid.laboratory.clips import Sampler
from magicid.laboratory.measuring import Measuring
from magicid.laboratory.methods import TOKENS_COUNT, TOKENS_RATE, Plan, Variant
from magicid.laboratory.people import CLASS_WORD, Person, acting, heldout_prompts, people
from magicid.laboratory.repositories import Repositories, Start, captions_of
from magicid.laboratory.rows import Asked, Rows
from magicid.laboratory.tokens import LearningTokens, first_tokens
from magicid.laboratory.training import Say, Trainer, stacked
from magicid.models import locations
from magicid.recipe import Recipe, Sft
from magicid.recipe.needed import needs_base
from magicid.rewards.dynamics import MotionReward
from magicid.rewards.recogniser import Recogniser
from magicid.rewards.selection import select_pairs, with_faces
from magicid.schema import MetricRow, ScoredClip
from magicid.training.engine import Engine
from magicid.training.likeness import Followed, Likeness, OwnClip, landmarks_of, person_of
from magicid.training.lora import LoraState
from magicid.training.pairs import PairTensors

STEERED = "_steered"  # ends the name of a method whose clips were steered
SEEDED = ("repository", "sft", "hpo")  # sections whose seeds differ from one training to the next
TRUE_SEED = 700_000  # of the renderer's clips of training prompts: far from those of held-out clips


class Study:
    """One training of a plan on its way. Finished rows lie in `out` and are not made again, nor is what leads to them.

    Args:
        seed: of the training; one of the plan's.
        recipe: whose settings every variant starts from.
        out: folder of the rows, one file for each method, setting and step.
        say: told how far it is.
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
        self.plan, self.seed, self.recipe, self._say = plan, seed, recipe, say
        self.device = torch.device(device)
        torch.set_float32_matmul_precision("high")  # TF32 on a GPU; nothing changes on a CPU
        self.sampler = Sampler(load_backbone(recipe, device=device))
        rewards = recipe.rewards
        motion = MotionReward.from_pretrained(locations.resolve(rewards.motion), device, rewards.motion_window)
        self.training = [for_class(p.text, CLASS_WORD) for p in load_prompts(recipe.prompts) if p.split == "training"]
        heldout = heldout_prompts(recipe, plan.group)
        if len(heldout) < plan.prompts:
            raise ValueError(f"{plan.prompts} prompts are wanted, half of the set has {len(heldout)}")
        self.prompts = heldout[: plan.prompts]
        self.seeds = [recipe.evaluation.seed + i for i in range(plan.prompts)]
        self.people = people(plan.group, plan.people)
        found = measuring.references([person.photos for person in self.people])
        self.references = {person.name: both for person, both in zip(self.people, found)}
        self.repositories = Repositories(
            recipe, self.sampler, motion, measuring, self.training,
            {name: reward for name, (reward, _) in self.references.items()}, self.people, seed, say,
            compared=any(needs_base(self._settings(variant).selection) for variant in plan.variants),
        )  # fmt: skip
        self.rows = Rows(
            out, measuring, {name: metric for name, (_, metric) in self.references.items()}, fps=recipe.sampling.fps,
            base_sha256=self.sampler.backbone.base_sha256, suffix=f"seed{seed}",
        )  # fmt: skip

    # ---- the whole --------------------------------------------------------------------------------------------

    def run(self) -> list[MetricRow]:
        """What is missing of the plan; returns all its rows.

        Raises:
            RecipeError: the folder holds rows of other settings.
        """
        self.rows.folder.mkdir(parents=True, exist_ok=True)
        self._same_settings()
        self._base()
        static = [self.sampler.static(person.photos) for person in self.people]
        trained = self._self_reconstruction(static)
        if self.plan.frames_steps:
            self._sft("dreambooth", [latents[:, :, :1] for latents in static], self.plan.frames_steps)
        if self.plan.tokens_steps:
            self._sft("magicme", static, self.plan.tokens_steps)
        if self.plan.true_steps:
            self._true_clips(self.plan.true_steps)
        missing = [variant for variant in self.plan.variants if not self._is_measured(variant)]
        repositories = {start: self.repositories.make(start, trained[start], static) for start in self._starts(missing)}
        for variant in missing:
            start = self._start(variant)
            self._preferences(variant, trained[start], repositories[start])
        return self.rows.read()

    def _same_settings(self) -> None:
        """Refuse a folder whose rows were made with other settings; seeds differ from one training to the next."""
        sections = {**self.recipe.model_dump(mode="json"), "base_sha256": self.rows.base_sha256}
        sections["backbone"].pop("person_width", None)  # its clips show one person
        sections["evaluation"].pop("verified")
        if not self.plan.steered:
            sections["sampling"].pop("steering")
        for name in SEEDED:
            sections[name] = {key: value for key, value in sections[name].items() if key != "seed"}
        mine, file = storage.sha256_json(sections), str(self.rows.folder / "settings.json")
        if not storage.exists(file):
            storage.write_json(file, {"sha256": mine})
        elif storage.read_json(file)["sha256"] != mine:
            raise RecipeError(f"{self.rows.folder} holds rows of other settings or another base", "name another folder")

    def _start(self, variant: Variant) -> Start:
        return Start.of(self._settings(variant))

    def _starts(self, variants: Sequence[Variant]) -> list[Start]:
        return sorted({self._start(variant) for variant in variants})

    def _is_measured(self, variant: Variant) -> bool:
        steps = [self._settings(variant).sft.steps + step for step in self._steps(variant)]
        methods = [variant.method, *([f"{variant.method}{STEERED}"] if self.plan.steered else [])]
        files = [self._files(method, variant.setting, step) for method in methods for step in steps]
        return all(file.exists() for each in files for file in each)

    def _steps(self, variant: Variant) -> tuple[int, ...]:
        """Of preference training, after which it is measured."""
        return variant.steps or self.plan.hpo_steps

    def _settings(self, variant: Variant) -> Recipe:
        return self.recipe.with_overrides(dict(variant.overrides))

    # ---- stages -----------------------------------------------------------------------------------------------

    def _base(self) -> None:
        """Held-out clips of the base model, and the renderer's own of the same people and prompts: the truth."""
        frames = self.sampler.decode(self.sampler.sample(None, self.prompts, self.seeds))
        for person in self.people:
            for method, clips in (("base", frames), ("renderer", acting(person, self.prompts, self.seeds))):
                self.rows.measure(method, "", 0, self._asked(person, 0, clips), person.name)

    def _self_reconstruction(self, static: Sequence[Tensor]) -> dict[Start, list[LoraState]]:
        """SFT on photos held still under one caption, the paper's, and all others that variants begin with."""
        starts, found = self._starts(self.plan.variants), dict[Start, list[LoraState]]()
        # Starts with the same training data share one SFT. The paper's is measured even if no variant starts from it.
        by_data: dict[tuple[int, bool, float], list[Start]] = {(0, False, 0.0): []} if self.plan.sft_steps else {}
        for start in starts:
            by_data.setdefault((start.moving, start.captions, start.pictures), []).append(start)
        for (moving, captions, pictures), sharing in sorted(by_data.items()):
            clips = [
                torch.cat([still, self.sampler.moving(person.photos, moving)]) if moving else still
                for person, still in zip(self.people, static)
            ]
            method, steps = Start(captions, 0, moving=moving).method, [start.steps for start in sharing]
            trained = self._sft(method, clips, self.plan.sft_steps, steps, captions, pictures=pictures)
            found |= {start: trained[start.steps] for start in sharing}
        return found

    def _true_clips(self, at: Sequence[int]) -> None:
        """Self-reconstruction of the renderer's clips of each person doing the training prompts, as many as V_t has.

        Nobody has such clips of a person: it shows what an adapter of this base model can be when it is given all.
        """
        count = self.recipe.repository.trained_clips
        prompts = [self.training[i % len(self.training)] for i in range(count)]
        first = self.recipe.repository.seed + TRUE_SEED + self.seed * count
        seeds = range(first, first + count)
        clips = [self.sampler.backbone.encode_video(acting(person, prompts, seeds)) for person in self.people]
        self._sft("true_clips", clips, at, prompts=prompts)

    def _sft(
        self,
        method: str,
        clips: Sequence[Tensor],
        at: Sequence[int],
        starts: Sequence[int] = (),
        captions: bool = False,
        prompts: Sequence[str] = (),
        pictures: float = 0.0,
    ) -> dict[int, list[LoraState]]:
        """Train everybody and measure, or find it done; returns at least the adapters that preference training starts
        from."""
        at = sorted({*at, *starts})
        setting = f"sft.pictures={pictures:g}" if pictures else ""
        kept = self.rows.folder / f"{'-'.join(filter(None, [method, setting, self.rows.suffix]))}.safetensors"
        files = [file for step in at for file in self._files(method, setting, step)]
        if all(file.exists() for file in [kept, *files]):
            flat = safetensors.torch.load_file(kept)
            found = {s: {key[5:]: flat[key] for key in flat if key.startswith(f"{s:04d}/")} for s in starts}
            if all(found.values()):  # an earlier call may have wanted other starts
                everybody = range(len(self.people))
                return {s: [{key: both[key][k] for key in both} for k in everybody] for s, both in found.items()}
        settings, trained = self.recipe.sft.model_copy(update={"pictures": pictures}), []
        for person, own in zip(self.people, clips):
            clip_prompts = list(prompts or captions_of(self.recipe, person, captions))
            # Moving copies come last and use the plain prompt, because a caption describes a person who stands still.
            clip_prompts += [for_class(self.recipe.sft.prompt, CLASS_WORD)] * (len(own) - len(clip_prompts))
            texts = [self.sampler.text(prompt) for prompt in clip_prompts]
            train = self._tokens if method == "magicme" else self._trainer.sft
            trained.append(train(f"{method} of {person.name}", own, texts, settings, at))
        adapters = {step: [each[step] for each in trained] for step in at}
        flat = {f"{s:04d}/{name}": both for s in starts for name, both in stacked(adapters[s]).items()}
        safetensors.torch.save_file(flat, kept)
        for step in at:
            self._held_out(method, setting, step, self.people, adapters[step])
        self._keep()
        return adapters

    @cached_property
    def _trainer(self) -> Trainer:
        return Trainer.load(self.recipe, self.device, self._say)

    def _tokens(
        self, name: str, clips: Tensor, texts: Sequence[TextEmbeddings], settings: Sft, at: Sequence[int]
    ) -> dict[int, LoraState]:
        """MagicMe: `Trainer.sft` of extended tokens beside the text of the base model."""
        self.sampler.backbone.load_adapter(None)
        first = first_tokens(texts[0], TOKENS_COUNT, self.seed).to(self.device)
        tokens = LearningTokens(self.sampler.backbone, first)
        engine = Engine(tokens, precision=self.recipe.trainer.precision, device=self.device)
        settings = settings.model_copy(update={"learning_rate": TOKENS_RATE})
        found = Trainer(engine, tokens, self.recipe, self._say).sft(name, clips, texts, settings, at)
        return {step: tokens.adapter(trained) for step, trained in found.items()}

    @cached_property
    def _steerer(self) -> Steerer:
        return Steerer(self.sampler.backbone)

    @cached_property
    def _likeness(self) -> Likeness:
        recogniser = Recogniser.from_pretrained(locations.resolve(self.recipe.rewards.identity), self.device)
        return Likeness(self.sampler.backbone, recogniser)

    def _preferences(
        self, variant: Variant, adapters: Sequence[LoraState], repositories: Sequence[Sequence[ScoredClip]]
    ) -> None:
        """Train everybody by preferences from their SFT adapter and clips, and measure it."""
        settings, at, latents = self._settings(variant), self._steps(variant), self.repositories.latents
        trained: dict[str, dict[int, LoraState]] = {}
        for person, adapter, clips in zip(self.people, adapters, repositories):
            pairs = select_pairs(person.name, clips, settings.selection).pairs
            name = " ".join(filter(None, [variant.method, variant.setting, "of", person.name]))
            if not pairs:
                self._say(f"{name}: there are no pairs")
                continue
            data = {
                x.pair_id: PairTensors(
                    x.pair_id, x.kind, latents[x.winner_id], latents[x.loser_id], self.sampler.text(x.prompt)
                )
                for x in pairs
            }
            followed = self._followed(person, clips) if settings.hpo.likeness else None
            trained[person.name] = self._trainer.hpo(name, adapter, data, followed, settings.hpo, at)
        members = [person for person in self.people if person.name in trained]
        for step in at if members else ():
            made = [trained[person.name][step] for person in members]
            for end in ("", STEERED) if self.plan.steered else ("",):
                self._held_out(f"{variant.method}{end}", variant.setting, settings.sft.steps + step, members, made)
        self._keep()

    def _followed(self, person: Person, clips: Sequence[ScoredClip]) -> Followed | None:
        """The person's face in the adapter's own clips; None where none shows it."""
        latents, text = self.repositories.latents, {clip.clip_id: self.sampler.text(clip.prompt) for clip in clips}
        own = {
            clip.clip_id: OwnClip(clip.clip_id, latents[clip.clip_id], text[clip.clip_id], landmarks_of(clip))
            for clip in with_faces(clips)
        }
        return Followed(self._likeness, own, person_of(self.references[person.name][0])) if own else None

    # ---- clips ------------------------------------------------------------------------------------------------

    def _held_out(
        self, method: str, setting: str, step: int, whose: Sequence[Person], adapters: Sequence[LoraState]
    ) -> None:
        """Sample the held-out prompts from adapters and begin to measure them; longer clips from the first ones."""
        for frames, file in zip(self._lengths(method, setting, step), self._files(method, setting, step)):
            if file.exists():
                continue
            count = len(self.prompts) if frames is None else max(1, len(self.prompts) // 4)
            asked = []
            for person, adapter in zip(whose, adapters):
                seeds, steering = self.seeds[:count], []
                if method.endswith(STEERED):
                    photos, strength = self.references[person.name][0], self.recipe.sampling.steering
                    steering = [self._steerer.clip([photos], strength, seed) for seed in seeds]
                latents = self.sampler.sample(adapter, self.prompts[:count], seeds, steering, frames=frames)
                asked += self._asked(person, self.seed, self.sampler.decode(latents))
            self.rows.measure(method, setting, step, asked, self._key(frames))
        self.rows.collect()

    def _asked(self, person: Person, train_seed: int, clips: NDArray[np.uint8]) -> list[Asked]:
        """Clips (N, F, H, W, 3) of the first N held-out prompts."""
        return [Asked(person, train_seed, *asked) for asked in zip(self.prompts, self.seeds, clips)]

    def _keep(self) -> None:
        """Write what is finished before hours of other training; a GPU is through in minutes and goes on meanwhile."""
        self.rows.collect(wait=self.device.type == "cpu")

    def _lengths(self, method: str, setting: str, step: int) -> list[int | None]:
        """In how many frames clips are sampled: None, the recipe's, and at the end of some methods others too."""
        return [None, *(self.plan.lengths if not setting and step == self._longest(method) else ())]

    def _key(self, frames: int | None) -> str:
        return f"{frames}frames-{self.rows.suffix}" if frames else self.rows.suffix

    def _files(self, method: str, setting: str, step: int) -> list[Path]:
        """The files of rows after a step, one for each of `_lengths`."""
        lengths = self._lengths(method, setting, step)
        return [self.rows.file(method, setting, step, self._key(frames)) for frames in lengths]

    def _longest(self, method: str) -> int | None:
        """The step at which a method's clips are sampled in other lengths too."""
        if method == "dreambooth":
            return max(self.plan.frames_steps, default=None)
        if method.startswith("sft"):
            return max(self.plan.sft_steps, default=None)
        return self.recipe.sft.steps + max(self.plan.hpo_steps, default=0) if method == "hpo" else None


def clock() -> Say:
    """Says things with the seconds since it was made."""
    began = time.monotonic()
    return lambda text: print(f"[{time.monotonic() - began:6.1f} s] {text}", flush=True)
