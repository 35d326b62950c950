"""Evaluates clips of two people whose adapters were trained separately: ``python -m magicid.laboratory.together OUT``.

Each person is paired with the next person in the group. The same prompts and seeds are sampled in four modes:

- `together`: both people in one clip, using `backbone.sample(people=...)`.
- `steered`: both people in one clip, with sampling guided toward their faces.
- `added`: the sum of both adapters, applied to the whole clip.
- `alone`: each person in a separate clip.

The face recogniser that scores the clips is not used for training or for guiding the sampling. Results already in OUT
are reused.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import safetensors.torch
import torch
from numpy.typing import NDArray
from PIL import Image

from magicid import recipe as recipes
from magicid.backbones import load_backbone
from magicid.backbones import people as multi_person
from magicid.backbones.people import PeopleNotFound
from magicid.clips.prompts import for_class, load_prompts
from magicid.clips.steering import Steerer
from magicid.errors import MagicIDError
from magicid.evaluation.intervals import hierarchical
from magicid.evaluation.metrics import Metrics, Sample
from magicid.evaluation.metrics.actions import ActionMetrics
from magicid.evaluation.metrics.motion import MotionMetrics
from magicid.laboratory.clips import Sampler
from magicid.laboratory.people import CLASS_WORD, StudySubject, heldout_prompts, people
from magicid.laboratory.repositories import captions_of
from magicid.laboratory.study import clock
from magicid.laboratory.training import Stack, Trainer, stacked
from magicid.markdown import table
from magicid.models import locations
from magicid.recipe import Recipe
from magicid.recipe.training import FACE_LOSS_FRAMES
from magicid.rewards.identity import IdentityReward
from magicid.rewards.likeness import Likeness, person_of
from magicid.rewards.recogniser import Recogniser
from magicid.rewards.several import likenesses
from magicid.training.likeness import Followed
from magicid.training.own_clips import OwnClip
from magicid.world import SAME_PERSON

WAYS = {
    "together": "two people in one clip",
    "steered": "the same, steered",
    "added": "sum of both adapters",
    "alone": "each person alone",
}
MEASURED = {
    "right": ("similarity to own face", 2),
    "wrong": ("similarity to other face", 2),
    "verified": ("all verified", 2),
    "each_verified": ("verified, per person", 2),
    "found": ("both faces found", 2),
    "flow": ("flow", 1),
    "warp_error": ("warp error", 1),
    "action": ("actions", 2),
}
FOLLOWED, FIRST_SEED = 12, 500_000
"""FOLLOWED is the number of clips per person for the face-identity loss. FIRST_SEED offsets those clips' seeds."""


def adapters(recipe: Recipe, who: Sequence[StudySubject], following: int, file: Path) -> Stack:
    """Train one adapter for each person in `who`, and return the adapters stacked along their first dimension.

    Each adapter is trained with SFT and then for `following` steps with only the face-identity loss. The result is
    saved to `file`. If that file already exists, it is loaded instead.
    """
    if file.exists():
        return safetensors.torch.load_file(file)
    sampler, trainer = Sampler(load_backbone(recipe)), Trainer.load(recipe, torch.device("cpu"), clock())
    prompts = [for_class(p.text, CLASS_WORD) for p in load_prompts(recipe.prompts) if p.split == "training"][:FOLLOWED]
    seeds = [recipe.repository.seed + FIRST_SEED + number for number in range(len(prompts))]
    folder, steps = locations.resolve(recipe.rewards.identity), recipe.sft.steps
    faces = IdentityReward.from_pretrained(folder, detection_size=recipe.rewards.detection_size)
    likeness = Likeness(sampler.backbone, Recogniser.from_pretrained(folder, torch.device("cpu")))
    hpo, trained = recipe.hpo.model_copy(update={"steps": following}), []
    for person in who:
        texts = [sampler.text(caption) for caption in captions_of(recipe, person, recipe.sft.captions)]
        sft = trainer.sft(person.name, sampler.static(person.photos), texts, recipe.sft, [steps])[steps]
        clips = {}
        latents = sampler.sample(sft, prompts, seeds, steps=recipe.repository.sampling_steps or None)
        for prompt, clip_latents, frames in zip(prompts, latents, sampler.decode(latents)):
            landmarks = faces.largest(frames[:FACE_LOSS_FRAMES])[1]
            if not np.isnan(landmarks).all():
                name = f"{person.name}/{prompt}"
                clips[name] = OwnClip(name, clip_latents, sampler.text(prompt), landmarks)
        photos = faces.embed(person.photos)
        face_inputs = Followed(likeness, clips, person_of(photos[~np.isnan(photos).any(1)]))
        trained.append(trainer.follow(person.name, sft, face_inputs, hpo))
    stack = stacked(trained)
    file.parent.mkdir(parents=True, exist_ok=True)
    safetensors.torch.save_file(stack, file)
    return stack


@dataclass(frozen=True)
class Asked:
    """A clip to generate.

    Attributes:
        way: The sampling mode: `together`, `steered`, `added` or `alone`.
        who: The indices of the people in the clip, from left to right.
    """

    way: str
    who: tuple[int, ...]
    prompt: str
    seed: int

    @property
    def name(self) -> str:
        """Return the clip's file name, without an extension."""
        return f"{self.way}-{'-'.join(map(str, self.who))}-{self.seed}"


def asked(recipe: Recipe, group: str, count: int, clips: int, ways: Sequence[str]) -> list[Asked]:
    """List the clips to generate for `count` people, each of whom is paired with the next person.

    Every pair gets `clips` clips in each of the sampling modes in `ways`. The clips cycle through the group's held-out
    prompts.
    """
    prompts, requests = heldout_prompts(recipe, group), []
    for number in range(clips):
        for left in range(count):
            pair, clip_index = (left, (left + 1) % count), number * count + left
            prompt_and_seed = prompts[clip_index % len(prompts)], recipe.evaluation.seed + clip_index
            requests += [Asked(way, pair[:1] if way == "alone" else pair, *prompt_and_seed) for way in ways]
    return requests


class Studio:
    """Generates and evaluates clips of one or two people."""

    def __init__(self, recipe: Recipe, who: Sequence[StudySubject], stack: Stack) -> None:
        self.recipe, self.stack = recipe, stack
        self.backbone = load_backbone(recipe)
        self.metrics = Metrics.from_recipe(recipe)
        assert self.metrics.faces is not None
        self.faces = self.metrics.faces
        self.photos = [self.faces.embed(person.photos) for person in who]
        folder, size = locations.resolve(recipe.rewards.identity), recipe.rewards.detection_size
        self.steerer, reward = Steerer(self.backbone), IdentityReward.from_pretrained(folder, detection_size=size)
        reward_embeddings = [reward.embed(person.photos) for person in who]
        self.known = [photos[~np.isnan(photos).any(1)] for photos in reward_embeddings]

    def make(self, clip: Asked) -> NDArray[np.uint8]:
        """Generate the clip's frames (F, H, W, 3). Raise PeopleNotFound if the sampler cannot locate both people."""
        states = [{f"transformer.{name}": tensors[k] for name, tensors in self.stack.items()} for k in clip.who]
        if clip.way == "alone":
            self.backbone.load_adapter(states[0])
            return self.backbone.decode(self.backbone.sample([clip.prompt], [clip.seed]))[0]
        looks: tuple[float, ...] = multi_person.LOOKS
        # Without face detection, every step averages both adapters. Doubling each one gives their sum.
        if clip.way == "added":
            looks = ()
            states = [{n: t * len(states) if ".lora_B." in n else t for n, t in state.items()} for state in states]
        steering = []
        if clip.way == "steered":
            strength = self.recipe.sampling.steering
            steering = [self.steerer.clip([self.known[k] for k in clip.who], strength, clip.seed)]
        with mock.patch.object(multi_person, "LOOKS", looks):
            latents = self.backbone.sample([clip.prompt], [clip.seed], people=states, steering=steering)
            return self.backbone.decode(latents)[0]

    def measure(self, clip: Asked, frames: NDArray[np.uint8]) -> dict[str, float]:
        """Compute one clip's face similarity, face verification, motion and action metrics, keyed by name."""
        matches = likenesses([self.faces.detect(frame) for frame in frames], [self.photos[k] for k in clip.who])
        right = np.zeros(len(clip.who)) if matches is None else matches.right
        fps, width = self.recipe.sampling.fps, self.recipe.sampling.width
        motion = MotionMetrics().measure([Sample(frames, fps)])[0]
        classifier = next(part for part in self.metrics.parts if isinstance(part, ActionMetrics))
        person_crops = [np.ascontiguousarray(frames[:, :, x : x + width]) for x in range(0, frames.shape[2], width)]
        actions = classifier.measure([Sample(part, fps, clip.prompt) for part in person_crops])
        return {
            "right": float(right.mean()),
            "verified": float(right.min() > SAME_PERSON),
            "each_verified": float((right > SAME_PERSON).mean()),
            "found": float(matches is not None and matches.seen >= 0.5),
            "flow": motion["dynamic_magnitude"],
            "warp_error": motion["warp_error"],
            "action": float(np.mean([result["action"] for result in actions])),
            **({"wrong": float(np.nanmean(matches.wrong))} if matches is not None and len(right) > 1 else {}),
        }


def rows(studio: Studio, clips: Sequence[Asked], out: Path) -> Iterator[dict[str, Any]]:
    """Yield the metrics of each clip, generating and evaluating the clip unless its metrics are already in `out`.

    New metrics are saved as a JSON file, together with a PNG preview of the clip.
    """
    for clip in clips:
        file = out / "clips" / f"{clip.name}.json"
        if not file.exists():
            description = {"way": clip.way, "who": list(clip.who), "prompt": clip.prompt, "seed": clip.seed}
            file.parent.mkdir(parents=True, exist_ok=True)
            try:
                frames = studio.make(clip)
                Image.fromarray(np.concatenate(list(frames[::4]), 1)).save(_preview_file(out, clip))
                measured = studio.measure(clip, frames)
            except PeopleNotFound:
                measured = {"refused": 1.0}
            file.write_text(json.dumps(description | measured))
        yield json.loads(file.read_text())


def _preview_file(out: Path, clip: Asked) -> Path:
    return out / "clips" / f"{clip.name}.png"


def markdown(found: Sequence[dict[str, Any]]) -> str:
    """Format a Markdown table of the mean metrics for each sampling mode.

    The confidence intervals come from a bootstrap that resamples the pairs of people and their clips.
    """
    lines = []
    for way, name in WAYS.items():
        mode_rows = [row for row in found if row["way"] == way]
        cells = []
        for column, (_, digits) in MEASURED.items():
            measured_rows = [row for row in mode_rows if row.get(column) is not None]
            mean = hierarchical([row[column] for row in measured_rows], [str(row["who"]) for row in measured_rows])
            bounds = "" if mean is None or mean.low is None else f" [{mean.low:.{digits}f}, {mean.high:.{digits}f}]"
            cells.append("–" if mean is None else f"{mean.mean:.{digits}f}{bounds}")
        rejected = sum("refused" in row for row in mode_rows)
        lines += [[name, *cells, str(len(mode_rows)), str(rejected)]] if mode_rows else []
    return table(["", *(title for title, _ in MEASURED.values()), "clips", "rejected"], lines)


def picture(clips: Sequence[Asked], who: Sequence[StudySubject], out: Path, gap: int = 6) -> Image.Image:
    """Draw an image with one row per pair of people: a photo of each person, then four frames of their first clip.

    Rejected clips have no frames and are skipped, so a pair whose clips were all rejected has no row.

    Raises:
        MagicIDError: `out` holds no clip of the mode `together`.
    """
    first_clips: dict[tuple[int, ...], Asked] = {}
    for clip in clips:
        if clip.way == "together" and _preview_file(out, clip).exists():
            first_clips.setdefault(clip.who, clip)
    if not first_clips:
        raise MagicIDError(
            "the picture needs a clip of the mode `together`, but none was generated",
            "include `together` in --ways, or raise --clips if all clips were rejected",
        )
    lines = []
    for clip in first_clips.values():
        # Photos are twice the size of generated frames.
        photos = [person.photos[0] for person in (who[k] for k in clip.who)]
        strip = Image.open(_preview_file(out, clip))
        large = np.asarray(strip.resize((2 * strip.width, 2 * strip.height), Image.Resampling.BICUBIC))
        frames = np.split(large, strip.width // (len(photos) * strip.height), 1)
        edge = np.full((len(large), gap, 3), 255, np.uint8)
        lines.append(np.concatenate([*photos, *(part for frame in frames for part in (edge, frame))], 1))
    edge = np.full((gap, lines[0].shape[1], 3), 255, np.uint8)
    return Image.fromarray(np.concatenate([part for line in lines for part in (line, edge)][:-1]))


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line, train the adapters, evaluate the clips and print the table."""
    parser = argparse.ArgumentParser(prog="python -m magicid.laboratory.together", description=__doc__)
    parser.add_argument("out", type=Path, help="output folder for adapters, clips and metrics")
    parser.add_argument("--recipe", default="face-world", help="face world recipe to evaluate")
    parser.add_argument("--group", choices=("dev", "test"), default="test", help="dev for tuning, test for results")
    parser.add_argument("--people", type=int, default=8, help="number of people")
    parser.add_argument("--clips", type=int, default=3, help="number of clips per pair and sampling mode")
    parser.add_argument("--ways", nargs="+", choices=list(WAYS), default=list(WAYS), help="sampling modes to compare")
    parser.add_argument("--following", type=int, help="face-identity loss steps after SFT (default: hpo.steps)")
    parser.add_argument("--picture", type=Path, help="write an image of each pair's photos and first clip")
    options = parser.parse_args(arguments)
    recipe, subjects = recipes.load(options.recipe), people(options.group, options.people)
    torch.set_num_threads(1)
    following = recipe.hpo.steps if options.following is None else options.following
    studio = Studio(recipe, subjects, adapters(recipe, subjects, following, options.out / "adapters.safetensors"))
    clips = asked(recipe, options.group, options.people, options.clips, options.ways)
    print(markdown(list(rows(studio, clips, options.out))))
    if options.picture:
        try:
            picture(clips, subjects, options.out).quantize(256).save(options.picture, optimize=True)
        except MagicIDError as error:
            parser.error(str(error))


if __name__ == "__main__":
    main()
