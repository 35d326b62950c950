"""Measures how a reward moves the adapters: ``python -m magicid.laboratory.reward_effect OUT package.module:Class``.

Each development person gets one SFT adapter and one set of clips. One HPO round then trains with the reward, without it
and with its sign reversed. No checkpoint is selected, so that only the pairs differ. Finished trainings are reused, and
several processes can work on different people. The table and the picture cover all finished people in OUT.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image

from magicid import recipe, storage
from magicid.errors import MagicIDError, RecipeError, RewardError, SelectionError
from magicid.evaluation._samples import SampleFactory
from magicid.evaluation.intervals import hierarchical
from magicid.laboratory._stills import check_learned_face
from magicid.laboratory.clips import Sampler
from magicid.laboratory.measuring import Measuring, measuring
from magicid.laboratory.people import StudySubject, heldout_prompts, people
from magicid.laboratory.repositories import Repositories
from magicid.laboratory.rounds import Rounds, train_on_photos
from magicid.laboratory.sheet import labelled_rows
from magicid.laboratory.study import clock
from magicid.laboratory.training import Trainer
from magicid.method.pair_kinds import REWARD_PAIR, count_pairs, describe_pairs
from magicid.method.rounds import training_data
from magicid.models.backbones import load_backbone
from magicid.recipe.recognisers import SAME_PERSON
from magicid.recipe.whole import parse_value
from magicid.rewards import registry
from magicid.rewards.person import with_person_rewards
from magicid.runs import reward_models
from magicid.runs.directory import Run
from magicid.schema import EVALUATION_CLIP, Identity, ScoredClip
from magicid.training.lora import LoraState
from magicid.utils.devices import device_name
from magicid.utils.markdown import table

PEOPLE = 4
SIGNS = {"with": 1, "without": 0, "reversed": -1}
_LABELS = {"with": "With the reward", "without": "Without it", "reversed": "Sign reversed"}
_SHOWN_CLIPS = 3  # The clips per person in the picture.

Result = Mapping[str, NDArray[Any]]  # One training's `pairs` (1,), and each held-out clip's values and last frame.
Results = Sequence[Mapping[str, Result]]  # For each person, the result of each variant in `SIGNS`.


class Experiment:
    """Trains and evaluates the variants of a recipe with one extra reward, on `prompts` held-out prompts."""

    def __init__(self, settings: recipe.Recipe, out: Path, prompts: int, pool: Measuring, device: str) -> None:
        self.settings = settings
        self.out = out
        self.pool = pool
        self.say = clock()
        (self.reward,) = registry.extra(settings)
        self.prompts = heldout_prompts(settings, "dev")[:prompts]
        self.sampler = Sampler(load_backbone(settings, device=device))
        self.trainer = Trainer.load(settings, torch.device(device), self.say)
        self.repositories = Repositories(Run(str(out / "clips")), self.sampler.backbone, pool, self.say)

    def run(self, person: StudySubject) -> None:
        """Write the missing results of a person. Raises MagicIDError if a variant cannot be trained or scored."""
        identity = self.repositories.add(person)
        sample = self.repositories._preparation.sample_factory(person)
        sft = self._sft(identity)
        name = self.reward.name
        steps = self.settings.hpo.steps
        check_learned_face(Rounds(person.name, identity, self.settings, sft, self.trainer, self.repositories))
        clips = self.repositories.round_clips(self.settings, identity, sft)
        clips = with_person_rewards([self.reward], clips, clips)
        for variant in _missing(self.out, person):
            sign = SIGNS[variant]
            label = f"{person.name}, {variant}"
            settings = self.settings if sign else self.settings.without_extra_rewards()
            data = training_data(settings, identity, [_signed(clip, sign) for clip in clips])
            counts = count_pairs(data.selection.pairs, [name])
            self.say(f"pairs of {label}: {describe_pairs(counts)}")
            trained = Rounds(label, identity, settings, sft, self.trainer, self.repositories).train(sft, data, [steps])
            if not trained:
                raise SelectionError(f"{person.name} has no preference pairs", "raise repository.trained_clips")
            result = self._evaluate(trained[steps], clips, sample)
            pairs = np.array([counts[REWARD_PAIR + name]])
            storage.write_arrays(_file(self.out, person.name, variant), {**result, "pairs": pairs})
            self.say(f"{label}: {name} {result['reward'].mean():.4g}, face similarity {result['face_sim'].mean():.3f}")

    def _sft(self, identity: Identity) -> LoraState:
        file = _file(self.out, identity.identity_id, "sft")
        if not storage.exists(file):
            adapter = train_on_photos(identity, self.settings, self.trainer, self.repositories)
            storage.write_arrays(file, {name: tensor.cpu().numpy() for name, tensor in adapter.items()})
        return {name: torch.from_numpy(array) for name, array in storage.read_arrays(file).items()}

    def _evaluate(self, adapter: LoraState, own_clips: Sequence[ScoredClip], sample: SampleFactory) -> Result:
        name = self.reward.name
        fps = self.settings.sampling.fps
        seeds = [self.settings.evaluation.seed + number for number in range(len(self.prompts))]
        videos = self.sampler.decode(self.sampler.sample(adapter, self.prompts, seeds))
        samples = [sample(video, fps, prompt) for video, prompt in zip(videos, self.prompts)]
        clips = [ScoredClip("", EVALUATION_CLIP, None, "hpo", "", *request) for request in zip(self.prompts, seeds)]
        clips = list(self.pool.rewards(clips, [(each.frames, fps) for each in samples], {name: [EVALUATION_CLIP]}))
        clips = with_person_rewards([self.reward], clips, own_clips)
        if errors := [error for clip in clips if (error := clip.reward_error(name))]:
            raise RewardError(f"a held-out clip has no score: {errors[0]}", "use a reward that scores every clip")
        rows = [row for batch in self.pool.metrics(samples) for row in batch.result()]
        return {
            "reward": np.array([clip.reward(name) for clip in clips]),
            "frames": videos[:, -1].copy(),
            **{key: np.array([row[key] or 0.0 for row in rows]) for key in ("face_sim", "dynamic_magnitude")},
        }


def markdown(results: Results) -> str:
    """Format each variant's change against the training without the reward, with a paired bootstrap interval.

    The unit is the reward's standard deviation between one person's clips without the reward, pooled over the people.
    """

    def column(variant: str, key: str) -> NDArray[Any]:
        return np.array([person[variant][key] for person in results])

    baseline = column("without", "reward")
    deviation = np.sqrt(baseline.var(axis=1, ddof=1).mean())
    owners = np.indices(baseline.shape)[0].ravel().tolist()
    lines = []
    for variant, sign in SIGNS.items():
        change = hierarchical((column(variant, "reward") - baseline).ravel() / deviation, owners) if sign else None
        lines.append(
            [
                _LABELS[variant],
                f"{column(variant, 'pairs').mean():.1f}",
                f"{column(variant, 'reward').mean():.3g}",
                f"{change.mean:+.2f} [{change.low:+.2f}, {change.high:+.2f}]" if change else "",
                f"{(column(variant, 'face_sim') >= SAME_PERSON).mean():.1%}",
                f"{column(variant, 'dynamic_magnitude').mean():.1f}",
            ]
        )
    heads = ["Training", "Reward pairs", "Reward", "Change in standard deviations [95%]", "Verified", "Motion"]
    sizes = f"People: {len(results)}. Held-out clips per person: {baseline.shape[1]}."
    return f"{table(heads, lines)}\n{sizes} Standard deviation between clips: {deviation:.3g}.\n"


def picture(results: Results) -> Image.Image:
    """Show each person's first held-out clips, with one row per variant. A column shares its prompt and seed."""
    rows = [[frame for person in results for frame in person[name]["frames"][:_SHOWN_CLIPS]] for name in SIGNS]
    return labelled_rows({_LABELS[variant]: frames for variant, frames in zip(SIGNS, rows)})


def _signed(clip: ScoredClip, sign: int) -> ScoredClip:
    """Multiply a clip's extra reward by `sign`, and drop the features from which selection would compute it again."""
    scores = {name: sign * score for name, score in clip.extra_rewards.items()}
    return replace(clip, extra_rewards=scores, extra_features={})


def _file(out: Path, person: str, variant: str) -> str:
    return str(out / f"{person}-{variant}.safetensors")


def _missing(out: Path, person: StudySubject) -> list[str]:
    return [variant for variant in SIGNS if not storage.exists(_file(out, person.name, variant))]


def _open_folder(out: Path, settings: recipe.Recipe, prompts: int) -> None:
    """Record the settings in the folder. Raises MagicIDError if it holds results of other settings or models."""
    file = str(out / "settings.json")
    current = {"recipe": settings.content_sha256, "prompts": prompts}
    if not storage.exists(file):
        storage.write_json(file, current)
    elif storage.read_json(file) != current:
        raise RecipeError(f"{out} contains results from different settings", "choose another output folder")
    reward_models.pin(str(out), registry.models(settings))


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line, run the missing trainings, and write effect.md and effect.png."""
    parser = argparse.ArgumentParser(prog="python -m magicid.laboratory.reward_effect", description=__doc__)
    parser.add_argument("out", type=Path, help="output folder; existing results in it are reused")
    parser.add_argument("reward", help="the reward, such as examples.blue_clothes:BlueClothes")
    parser.add_argument("--people", nargs="+", type=int, choices=range(PEOPLE), help="train only these people")
    parser.add_argument("--prompts", type=int, default=20, help="held-out prompts per person, from 2 to 20")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="changes to the recipe `demo`")
    parser.add_argument("--device", default="auto", help="auto, cpu or cuda")
    options = parser.parse_args(arguments)
    if options.prompts < 2:
        parser.error("a standard deviation needs --prompts of at least 2")
    overrides = {key: parse_value(value) for key, _, value in (text.partition("=") for text in options.set)}
    out = options.out
    subjects = people("dev", PEOPLE)
    try:
        settings = recipe.load("demo", {**overrides, "rewards.extra": options.reward})
        _open_folder(out, settings, options.prompts)
        if pending := [subjects[k] for k in options.people or range(PEOPLE) if _missing(out, subjects[k])]:
            with measuring(settings, workers=1) as pool:
                experiment = Experiment(settings, out, options.prompts, pool, device_name(options.device))
                for person in pending:
                    experiment.run(person)
    except MagicIDError as error:
        parser.error(str(error))
    finished = [person.name for person in subjects if not _missing(out, person)]
    results = [{variant: storage.read_arrays(_file(out, name, variant)) for variant in SIGNS} for name in finished]
    text = markdown(results)
    (out / "effect.md").write_text(text)
    picture(results).save(out / "effect.png")
    print(text)


if __name__ == "__main__":
    main()
