"""Measures the highest face similarity that the video model's VAE allows: ``python -m magicid.laboratory.ceiling``.

An adapter changes only the transformer, and its clips still pass through the VAE decoder. No adapter can therefore be
expected to reach a higher face similarity (face_sim) than ground-truth clips that were encoded and decoded. This script
measures face similarity before and after that round trip. It uses two kinds of clip of the test people: rendered clips
for the held-out prompts, and photos repeated as still clips.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from magicid import recipe as recipes
from magicid.clips.mp4 import inflate_photo
from magicid.evaluation.intervals import hierarchical
from magicid.evaluation.metrics import Metrics
from magicid.laboratory.people import heldout_prompts, people, render_true_clips
from magicid.models.backbones import load_backbone
from magicid.recipe import Recipe
from magicid.rewards.identity import IdentityReward
from magicid.utils.markdown import table
from magicid.world import SAME_PERSON

THRESHOLD = SAME_PERSON


@dataclass(frozen=True)
class Row:
    """The face similarities of a group of N clips with F frames each, shown as one table row.

    Attributes:
        name: The row's label.
        similarities: The similarity (N, F) of each frame to the person's photos, or NaN if the frame has no face.
        owners: The index of the person in each clip (N,).
    """

    name: str
    similarities: NDArray[np.float64]
    owners: list[int]

    @property
    def clips(self) -> NDArray[np.float64]:
        """Return each clip's face similarity (N,), averaged over its frames that show a face."""
        return np.asarray(np.nanmean(self.similarities, axis=1), dtype=np.float64)

    @property
    def by_frame(self) -> NDArray[np.float64]:
        """Return the face similarity at each of the F frame positions, averaged over the clips."""
        return np.asarray(np.nanmean(self.similarities, axis=0), dtype=np.float64)


def similarities(
    faces: IdentityReward, clips: NDArray[np.uint8], owners: Sequence[int], references: Sequence[NDArray[np.float32]]
) -> NDArray[np.float64]:
    """Return each frame's mean cosine similarity (N, F) to the reference embeddings of the person in the clip.

    `clips` has shape (N, F, H, W, 3), and `owners` holds each clip's index into `references`. A frame without a face
    gets NaN.
    """
    return np.stack(
        [(faces.embed(frames) @ references[owner].T).mean(1) for frames, owner in zip(clips, owners)]
    ).astype(np.float64)


def measure(recipe: Recipe, count: int = 8, device: str = "cpu") -> list[Row]:
    """Measure face similarity on clips and still photos of `count` test people, before and after a VAE round trip.

    Raises:
        ValueError: The recipe has no face recogniser for evaluation.
    """
    faces = Metrics.from_recipe(recipe, device).faces
    if faces is None:
        raise ValueError("the recipe has no face recogniser for evaluation; set evaluation.identity")
    sampling = recipe.sampling
    backbone = load_backbone(recipe, parts=("vae",), device=device)
    prompts = heldout_prompts(recipe, "test")
    seeds = range(recipe.evaluation.seed, recipe.evaluation.seed + len(prompts))
    moving = []
    still = []
    clip_owners = []
    photo_owners = []
    references = []
    for person_index, person in enumerate(people("test", count)):
        embeddings = faces.embed(person.photos)
        references.append(embeddings[~np.isnan(embeddings).any(1)])
        moving.append(render_true_clips(person, prompts, seeds))
        still.append(
            np.stack([inflate_photo(p, sampling.frames, sampling.height, sampling.width) for p in person.photos])
        )
        clip_owners += [person_index] * len(seeds)
        photo_owners += [person_index] * len(person.photos)
    rows = []
    for name, clips, owners in (
        ("clips", np.concatenate(moving), clip_owners),
        ("photos", np.concatenate(still), photo_owners),
    ):
        decoded = np.concatenate(
            [backbone.decode(backbone.encode_video(clips[i : i + 16])) for i in range(0, len(clips), 16)]
        )
        rows.append(Row(name, similarities(faces, clips, owners, references), owners))
        rows.append(Row(f"{name}, decoded", similarities(faces, decoded, owners, references), owners))
    return rows


def markdown(rows: Sequence[Row], threshold: float = THRESHOLD) -> str:
    """Format the face similarities as a Markdown table that ends with a newline.

    The table also shows the fraction of clips whose similarity exceeds `threshold`.
    """
    headers = [
        "",
        "clips",
        "face_sim",
        f"share above {threshold:g}",
        "first frame",
        "other frames",
        "lowest and highest frame",
    ]
    lines = []
    for row in rows:
        cells = []
        for values, digits in ((row.clips, 3), ((row.clips > threshold).astype(float), 2)):
            interval = hierarchical(values, row.owners)
            assert interval is not None
            cells.append(f"{interval.mean:.{digits}f} [{interval.low:.{digits}f}, {interval.high:.{digits}f}]")
        frames = row.by_frame
        extremes = f"{frames.min():.3f} ({frames.argmin()}), {frames.max():.3f} ({frames.argmax()})"
        lines.append([row.name, str(len(row.owners)), *cells, f"{frames[0]:.3f}", f"{frames[1:].mean():.3f}", extremes])
    return table(headers, lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line, run the measurement and print the results."""
    parser = argparse.ArgumentParser(prog="python -m magicid.laboratory.ceiling", description=__doc__)
    parser.add_argument("--recipe", default="face-world", help="recipe that provides the VAE and face recogniser")
    parser.add_argument("--people", type=int, default=8, help="number of test people")
    parser.add_argument("--device", default="cpu", help="torch device")
    options = parser.parse_args(arguments)
    rows = measure(recipes.load(options.recipe), options.people, options.device)
    print(markdown(rows))
    for row in rows:
        print(f"{row.name}, by frame: {' '.join(f'{value:.3f}' for value in row.by_frame)}")


if __name__ == "__main__":
    main()
