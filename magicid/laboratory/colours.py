"""Compares the verdict's colour flag with the traits network: ``python -m magicid.laboratory.colours``.

A case pairs one development person's photos with a set of clips. The network finds a part wrong if it does so in most
clips. Every set is also paired with each other person's photos, which gives differences of all sizes.
"""

from __future__ import annotations

import argparse
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from magicid import recipe as recipes
from magicid.errors import MagicIDError
from magicid.evaluation import colour_check, head_colours
from magicid.evaluation.head_colours import HAIR, SKIN, Floats, Pixels
from magicid.laboratory.people import StudySubject, heldout_prompts, people, render_true_clips
from magicid.models.locations import resolve
from magicid.people.segmentation.masks import head_ellipse
from magicid.recipe import Recipe
from magicid.rewards.verification import evaluation_recogniser
from magicid.schema import MetricRow
from magicid.utils.markdown import table
from magicid.world.traits import TraitReader, true_traits, wrong_traits

_TRAITS = {SKIN: "skin", HAIR: "hair colour"}
Outcomes = Counter[tuple[bool, bool]]  # Counts the cases by (the network finds the part wrong, the part is flagged).


@dataclass(frozen=True)
class ClipSet:
    """One person's clips (N, F, H, W, 3). `source` is "rendered", "SFT" or "HPO"."""

    source: str
    person: str
    clips: Pixels


def clip_sets(recipe: Recipe, subjects: Sequence[StudySubject], adapters: dict[str, str]) -> Iterator[ClipSet]:
    """Render everyone's held-out clips, and generate them with the `adapters`, which are path patterns by source.

    Raises:
        MagicIDError: An adapter is missing.
    """
    prompts = heldout_prompts(recipe, "dev")[: recipe.evaluation.clips]
    seeds = range(recipe.evaluation.seed, recipe.evaluation.seed + len(prompts))
    if adapters:  # Rendered clips alone need no video model.
        from magicid.laboratory.clips import Sampler
        from magicid.laboratory.together import read_adapters
        from magicid.models.backbones import load_backbone

        stacks = {source: read_adapters(pattern, subjects) for source, pattern in adapters.items()}
        sampler = Sampler(load_backbone(recipe))
        for source, stack in stacks.items():
            for index, person in enumerate(subjects):
                latents = sampler.sample({name: tensor[index] for name, tensor in stack.items()}, prompts, seeds)
                yield ClipSet(source, person.name, sampler.decode(latents))
    for person in subjects:
        yield ClipSet("rendered", person.name, render_true_clips(person, prompts, seeds))


def measure(
    recipe: Recipe, subjects: Sequence[StudySubject], sets: Iterable[ClipSet]
) -> dict[tuple[str, ...], Outcomes]:
    """Return the outcomes by (source, "own" or "others'" photos, part)."""
    faces = evaluation_recogniser(recipe, 1)
    reader = TraitReader.from_pretrained(resolve("world:traits"))
    photos = {person.name: _photo_colours(person, faces.largest(person.photos)[1]) for person in subjects}
    outcomes: dict[tuple[str, ...], Outcomes] = defaultdict(Counter)
    for each in sets:
        landmarks = [faces.largest(clip)[1] for clip in each.clips]
        traits = [reader.read(clip) for clip in each.clips]
        for person in subjects:
            rows = [_row(seed, *clip, photos[person.name]) for seed, clip in enumerate(zip(each.clips, landmarks))]
            flagged = {found.part for found in colour_check.compare(recipe.evaluation, rows) if found.warning}
            wrong = Counter(name for shown in traits for name in wrong_traits(shown, true_traits(person.look)[0]))
            for part, trait in _TRAITS.items():
                group = each.source, "own" if each.person == person.name else "others'", part
                outcomes[group][2 * wrong[trait] > len(rows), part in flagged] += 1
    return dict(outcomes)


def _photo_colours(person: StudySubject, landmarks: Floats) -> head_colours.PhotoColours:
    masks = [head_ellipse(points.astype(np.float32), *person.photos.shape[1:3]) for points in landmarks]
    return head_colours.of_photos(list(person.photos), list(landmarks), masks)


def _row(seed: int, clip: Pixels, landmarks: Floats, photos: head_colours.PhotoColours) -> MetricRow:
    return MetricRow(
        "",
        "",
        "",
        "",
        seed,
        None,
        None,
        None,
        None,
        0,
        0,
        0,
        0,
        None,
        **head_colours.columns(clip, landmarks, photos),
    )


def markdown(outcomes: dict[tuple[str, ...], Outcomes]) -> str:
    """Format the result of `measure` as a table."""
    lines = []
    for group, counts in outcomes.items():
        flagged = [f"{counts[wrong, True]} of {counts[wrong, True] + counts[wrong, False]}" for wrong in (True, False)]
        lines.append([*group, *flagged, f"{(counts[True, True] + counts[False, False]) / counts.total():.0%}"])
    return table(["Clips", "Photos", "Part", "Flagged if wrong", "Flagged if right", "Agreement"], lines, left=3)


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line, run the comparison and print the table."""
    parser = argparse.ArgumentParser(prog="python -m magicid.laboratory.colours", description=__doc__)
    parser.add_argument("--recipe", default="demo", help="face world recipe")
    parser.add_argument("--people", type=int, default=8, help="number of development people")
    parser.add_argument("--skin-tolerance", type=float, help="replaces evaluation.skin_tolerance")
    for stage in ("sft", "hpo"):
        parser.add_argument(
            f"--{stage}", help=f"path of {stage.upper()} adapters, with {{person}} in place of the name"
        )
    options = parser.parse_args(arguments)
    adapters = {source: path for source, path in (("SFT", options.sft), ("HPO", options.hpo)) if path}
    overrides = {} if options.skin_tolerance is None else {"evaluation.skin_tolerance": options.skin_tolerance}
    try:
        recipe = recipes.load(options.recipe, overrides)
        subjects = people("dev", options.people)
        print(markdown(measure(recipe, subjects, clip_sets(recipe, subjects, adapters))))
    except MagicIDError as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
