"""Evaluates clips of two people, and of a person among strangers: ``python -m magicid.laboratory.together OUT``.

Each person is paired with the next person in the group. The same prompts and seeds are sampled in these modes:

- `together`: both people in one clip, using `backbone.sample(people=...)`.
- `steered`: both people in one clip, with sampling guided toward their faces.
- `added`: the sum of both adapters, applied to the whole clip.
- `alone`: each person in a separate clip.
- `stranger`, `stranger_steered` and `two_strangers`: each person beside strangers, in changing places.
- `whole_clip`: a person beside a stranger, with the person's adapter on the whole clip.

The face recogniser that scores the clips is not used for training or for guiding the sampling. Results already in OUT
are reused.
"""

from __future__ import annotations

import argparse
import json
import tempfile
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
from magicid import storage
from magicid.clips.steering import Steerer
from magicid.errors import MagicIDError, SelectionError
from magicid.evaluation.intervals import hierarchical
from magicid.evaluation.metrics import Metrics, Sample
from magicid.evaluation.metrics.actions import ActionMetrics
from magicid.evaluation.metrics.motion import MotionMetrics
from magicid.laboratory._stills import check_learned_face
from magicid.laboratory.measuring import measuring_in_process
from magicid.laboratory.people import StudySubject, heldout_prompts, people
from magicid.laboratory.repositories import Repositories
from magicid.laboratory.rounds import Rounds, train_on_photos
from magicid.laboratory.study import clock
from magicid.laboratory.training import Stack, Trainer, stacked
from magicid.models import locations
from magicid.models.backbones import load_backbone
from magicid.models.backbones import people as multi_person
from magicid.models.backbones.people import PeopleNotFound
from magicid.recipe import Recipe
from magicid.rewards.duplicates import duplicate_faces
from magicid.rewards.identity import Face, IdentityReward
from magicid.rewards.several import likenesses
from magicid.rewards.verification import rate_faces
from magicid.runs.directory import Run
from magicid.schema import FRAME_DEFINITION
from magicid.utils.markdown import table
from magicid.world import SAME_PERSON

WAYS = {
    "together": "two people in one clip",
    "steered": "the same, steered",
    "added": "sum of both adapters",
    "alone": "each person alone",
    "stranger": "beside a stranger",
    "stranger_steered": "beside a stranger, steered",
    "two_strangers": "beside two strangers",
    "whole_clip": "beside a stranger, adapter on the whole clip",
}
_STRANGERS = {"alone": 0, "stranger": 1, "stranger_steered": 1, "two_strangers": 2, "whole_clip": 1}
"""The number of strangers in each mode that has only one named person."""
_PICTURED = ("together", "stranger", "whole_clip")
_PREVIEW_FRAMES = 4
MEASURED = {
    "right": ("similarity to own face", 2),
    "wrong": ("similarity to other face", 2),
    "verified": ("all verified", 2),
    "each_verified": ("verified, per person", 2),
    "stranger": ("stranger's similarity to the person", 2),
    "stranger_verified": ("stranger verified as the person", 2),
    "duplicate_face": ("duplicate face", 2),
    "found": ("all faces found", 2),
    "flow": ("flow", 1),
    "warp_error": ("warp error", 1),
    "action": ("actions", 2),
}
FOLLOWED, FIRST_SEED = 12, 500_000  # These are unused, but earlier releases exported them.


def adapters(recipe: Recipe, who: Sequence[StudySubject], following: int, file: Path) -> Stack:
    """Train one adapter for each person in `who`, and return the adapters stacked along their first dimension.

    Each adapter is trained as in a job, with `following` as `hpo.steps`. The result is saved to `file`. If that file
    already exists, it is loaded instead.

    Raises:
        MagicIDError: A person would fail in a job.
    """
    if file.exists():
        return safetensors.torch.load_file(file)
    settings = recipe.with_overrides({"hpo.steps": following})
    say = clock()
    trained = []
    trainer = Trainer.load(settings, torch.device("cpu"), say)
    with measuring_in_process(settings) as pool, tempfile.TemporaryDirectory(prefix="magicid-together-") as scratch:
        repositories = Repositories(Run(scratch), load_backbone(settings), pool, say)
        for person in who:
            identity = repositories.add(person)
            sft = train_on_photos(identity, settings, trainer, repositories)
            rounds = Rounds(f"HPO of {person.name}", identity, settings, sft, trainer, repositories)
            check_learned_face(rounds)
            adapter, _ = rounds.validated()
            if adapter is None:
                raise SelectionError(f"{person.name} has no preference pairs", "raise repository.trained_clips")
            trained.append(adapter)
    stack = stacked(trained)
    file.parent.mkdir(parents=True, exist_ok=True)
    safetensors.torch.save_file(stack, file)
    return stack


def read_adapters(pattern: str, who: Sequence[StudySubject]) -> Stack:
    """Load and stack trained adapters. `{person}` in the path `pattern` stands for a name such as `dev-0`.

    Raises:
        MagicIDError: The pattern lacks `{person}`, or a person has no file.
    """
    if "{person}" not in pattern:
        raise MagicIDError(f"{pattern} names only one file", "write {person} in place of the person's name")
    files = [Path(pattern.replace("{person}", person.name)) for person in who]
    if missing := [file for file in files if not file.is_file()]:
        raise MagicIDError(f"there is no adapter {missing[0]}", "finish the study, or correct --group and --people")
    return stacked([safetensors.torch.load_file(file) for file in files])


def _check_folder(out: Path, recipe: Recipe, stack: Stack) -> None:
    """Raise MagicIDError if `out` holds the clips of other adapters or sampling settings."""
    settings = {
        "adapters": storage.sha256_bytes(safetensors.torch.save(stack)),
        "sampling": recipe.sampling.model_dump(mode="json"),
    }
    file = str(out / "settings.json")
    if not storage.exists(file):
        storage.write_json(file, settings)
    elif storage.read_json(file) != settings:
        raise MagicIDError(f"{out} contains results from other adapters or settings", "choose another output folder")


@dataclass(frozen=True)
class ClipRequest:
    """A clip to generate.

    Attributes:
        way: The sampling mode, as a key of `WAYS`.
        who: The indices of the people in the clip, from left to right. None is a stranger.
    """

    way: str
    who: tuple[int | None, ...]
    prompt: str
    seed: int

    @property
    def named(self) -> list[int]:
        """The indices of the people who are not strangers."""
        return [person for person in self.who if person is not None]

    @property
    def name(self) -> str:
        """Return the clip's file name, without an extension."""
        return f"{self.way}-{'-'.join(map(str, self.who))}-{self.seed}"


def plan_clips(recipe: Recipe, group: str, count: int, clips: int, ways: Sequence[str]) -> list[ClipRequest]:
    """List the clips to generate for `count` people, each of whom is paired with the next person.

    Every pair gets `clips` clips in each of the sampling modes in `ways`. The clips cycle through the group's held-out
    prompts.
    """
    prompts = heldout_prompts(recipe, group)
    requests = []
    for number in range(clips):
        for left in range(count):
            clip_index = number * count + left
            prompt_and_seed = prompts[clip_index % len(prompts)], recipe.evaluation.seed + clip_index
            for way in ways:
                who: list[int | None] = [left, (left + 1) % count]
                if way in _STRANGERS:
                    who = [None] * _STRANGERS[way]
                    who.insert(number % (len(who) + 1), left)
                requests.append(ClipRequest(way, tuple(who), *prompt_and_seed))
    return requests


class Studio:
    """Generates and evaluates clips of one or several people."""

    def __init__(self, recipe: Recipe, who: Sequence[StudySubject], stack: Stack) -> None:
        self.recipe = recipe
        self.stack = stack
        self.backbone = load_backbone(recipe)
        self.metrics = Metrics.from_recipe(recipe)
        assert self.metrics.faces is not None
        self.faces = self.metrics.faces
        self.photos = [self.faces.embed(person.photos) for person in who]
        folder = locations.resolve(recipe.rewards.identity)
        size = recipe.rewards.detection_size
        self.steerer = Steerer(self.backbone)
        reward = IdentityReward.from_pretrained(folder, detection_size=size)
        reward_embeddings = [reward.embed(person.photos) for person in who]
        self.known = [photos[~np.isnan(photos).any(1)] for photos in reward_embeddings]

    def make(self, clip: ClipRequest) -> NDArray[np.uint8]:
        """Generate the clip's frames (F, H, W, 3). Raise PeopleNotFound if the sampler cannot locate all people."""
        states = {
            k: self.backbone.lora_state_dict({name: tensors[k] for name, tensors in self.stack.items()})
            for k in clip.named
        }
        if clip.way == "alone":
            self.backbone.load_adapter(states[clip.named[0]])
            return self.backbone.decode(self.backbone.sample([clip.prompt], [clip.seed]))[0]
        looks: tuple[float, ...] = multi_person.LOOKS
        # Without face detection, every step averages the adapters of both places. Doubling each one gives their sum.
        if clip.way in ("added", "whole_clip"):
            looks = ()
            states = {
                k: {n: t * len(clip.who) if ".lora_B." in n else t for n, t in state.items()}
                for k, state in states.items()
            }
        steering = []
        if clip.way.endswith("steered"):
            known = [None if k is None else self.known[k] for k in clip.who]
            steering = [self.steerer.clip(known, self.recipe.sampling.steering, clip.seed)]
        places = [None if k is None else states[k] for k in clip.who]
        with mock.patch.object(multi_person, "LOOKS", looks):
            latents = self.backbone.sample([clip.prompt], [clip.seed], people=places, steering=steering)
            return self.backbone.decode(latents)[0]

    def measure(self, clip: ClipRequest, frames: NDArray[np.uint8]) -> dict[str, float]:
        """Compute one clip's face similarity, face verification, motion and action metrics, keyed by name."""
        fps = self.recipe.sampling.fps
        width = self.recipe.sampling.width
        motion = MotionMetrics().measure([Sample(frames, fps)])[0]
        classifier = next(part for part in self.metrics.parts if isinstance(part, ActionMetrics))
        person_crops = [np.ascontiguousarray(frames[:, :, x : x + width]) for x in range(0, frames.shape[2], width)]
        actions = classifier.measure([Sample(part, fps, clip.prompt) for part in person_crops])
        return {
            **self._face_metrics(clip, self.faces.detect_all(frames)),
            "flow": motion["dynamic_magnitude"],
            "warp_error": motion["warp_error"],
            "action": float(np.mean([result["action"] for result in actions])),
        }

    def _face_metrics(self, clip: ClipRequest, found: Sequence[Sequence[Face]]) -> dict[str, float]:
        photos = [self.photos[k] for k in clip.named]
        width = self.recipe.sampling.width
        metrics = {
            "found": float(np.mean([len(faces) >= len(clip.who) for faces in found]) >= 0.5),
            "duplicate_face": float(any(duplicate_faces(found, photos, SAME_PERSON))),
        }
        if None in clip.who:  # The place says who a face is, so that a copy cannot stand in for the person.
            tiles = [
                [[face for face in faces if face.box[::2].mean() // width == place] for faces in found]
                for place in range(len(clip.who))
            ]
            found = tiles.pop(clip.who.index(clip.named[0]))
            closest = max(rate_faces(tile, photos[0], FRAME_DEFINITION, None) for tile in tiles)
            metrics |= {"stranger": closest, "stranger_verified": float(closest > SAME_PERSON)}
        matches = likenesses(found, photos)
        right = np.zeros(len(photos)) if matches is None else matches.right
        if matches is not None and len(photos) > 1:
            metrics["wrong"] = float(np.nanmean(matches.wrong))
        return metrics | {
            "right": float(right.mean()),
            "verified": float(right.min() > SAME_PERSON),
            "each_verified": float((right > SAME_PERSON).mean()),
        }


def rows(studio: Studio, clips: Sequence[ClipRequest], out: Path) -> Iterator[dict[str, Any]]:
    """Yield the metrics of each clip, generating and evaluating the clip unless its metrics are already in `out`.

    New metrics are saved as a JSON file, together with a PNG preview of the clip.
    """
    for clip in clips:
        file = out / "clips" / f"{clip.name}.json"
        if not file.exists():
            description = {"way": clip.way, "who": clip.named, "prompt": clip.prompt, "seed": clip.seed}
            file.parent.mkdir(parents=True, exist_ok=True)
            try:
                frames = studio.make(clip)
                Image.fromarray(np.concatenate(list(frames[::4]), 1)).save(_preview_file(out, clip))
                measured = studio.measure(clip, frames)
            except PeopleNotFound:
                measured = {"refused": 1.0, "verified": 0.0, "each_verified": 0.0, "found": 0.0}
            file.write_text(json.dumps(description | measured))
        yield json.loads(file.read_text())


def _preview_file(out: Path, clip: ClipRequest) -> Path:
    return out / "clips" / f"{clip.name}.png"


def _preview(out: Path, clip: ClipRequest) -> list[NDArray[np.uint8]]:
    """Return a clip's stored frames at the height of the photos, which is twice their own."""
    strip = Image.open(_preview_file(out, clip))
    large = np.asarray(strip.resize((2 * strip.width, 2 * strip.height), Image.Resampling.BICUBIC))
    return np.split(large, strip.width // (len(clip.who) * strip.height), 1)


def markdown(found: Sequence[dict[str, Any]]) -> str:
    """Format a Markdown table of the mean metrics for each sampling mode.

    The confidence intervals come from a bootstrap that resamples the people or pairs, and their clips. A rejected clip
    counts as not verified. Of two strangers, the one who is more similar to the person counts.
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


def picture(clips: Sequence[ClipRequest], who: Sequence[StudySubject], out: Path, gap: int = 6) -> Image.Image:
    """Draw one row per pair of people: a photo of each, then frames of their first clip in each pictured mode.

    The modes are `together`, `stranger` and `whole_clip`, as far as `clips` has them. The last two show the pair's
    first person. Rejected clips are skipped, and a pair without a clip in one of these modes has no row.

    Raises:
        MagicIDError: `out` holds no clips for any row.
    """
    ways = [way for way in _PICTURED if way == "together" or any(clip.way == way for clip in clips)]
    first_clips: dict[int, dict[str, ClipRequest]] = {}
    for clip in clips:
        if clip.way in ways and _preview_file(out, clip).exists():
            first_clips.setdefault(clip.named[0], {}).setdefault(clip.way, clip)
    lines = []
    for by_way in first_clips.values():
        if len(by_way) < len(ways):
            continue
        photos = [who[k].photos[0] for k in by_way["together"].named]
        frames = [frame for way in ways for frame in _preview(out, by_way[way])[: _PREVIEW_FRAMES // len(ways)]]
        edge = np.full((len(frames[0]), gap, 3), 255, np.uint8)
        lines.append(np.concatenate([*photos, *(part for frame in frames for part in (edge, frame))], 1))
    if not lines:
        raise MagicIDError(
            f"the picture needs a pair's clips of the modes {', '.join(ways)}, but none was generated",
            "include `together` in --ways, or raise --clips if clips were rejected",
        )
    edge = np.full((gap, lines[0].shape[1], 3), 255, np.uint8)
    return Image.fromarray(np.concatenate([part for line in lines for part in (line, edge)][:-1]))


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line, load or train the adapters, evaluate the clips and print the table."""
    parser = argparse.ArgumentParser(prog="python -m magicid.laboratory.together", description=__doc__)
    parser.add_argument("out", type=Path, help="output folder for adapters, clips and metrics")
    parser.add_argument("--recipe", default="face-world", help="face world recipe to evaluate")
    parser.add_argument("--group", choices=("dev", "test"), default="test", help="dev for tuning, test for results")
    parser.add_argument("--people", type=int, default=8, help="number of people")
    parser.add_argument("--clips", type=int, default=3, help="number of clips per pair and sampling mode")
    parser.add_argument("--ways", nargs="+", choices=list(WAYS), default=list(WAYS), help="sampling modes to compare")
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--adapters", help="path of a study's trained adapters, with {person} in place of the name")
    source.add_argument("--following", type=int, help="steps of each HPO round (default: hpo.steps)")
    parser.add_argument("--picture", type=Path, help="write an image of each pair's photos and first clip")
    options = parser.parse_args(arguments)
    recipe = recipes.load(options.recipe)
    subjects = people(options.group, options.people)
    torch.set_num_threads(1)
    following = recipe.hpo.steps if options.following is None else options.following
    clips = plan_clips(recipe, options.group, options.people, options.clips, options.ways)
    try:
        if options.adapters:
            stack = read_adapters(options.adapters, subjects)
        else:
            stack = adapters(recipe, subjects, following, options.out / "adapters.safetensors")
        _check_folder(options.out, recipe, stack)
        print(markdown(list(rows(Studio(recipe, subjects, stack), clips, options.out))))
        if options.picture:
            picture(clips, subjects, options.out).save(options.picture, optimize=True, quality=90)
    except MagicIDError as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
