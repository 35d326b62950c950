"""Makes the README's animation from a finished run: each person's photos beside their evaluation clips.

This command writes docs/demo.webp:

    python -m tests.evaluation.report.animation runs/demo

No clip is picked by its looks. The animation plays the run's first evaluation clips, whose prompts and seeds the recipe
fixes before training.
"""

from __future__ import annotations

import sys
from pathlib import Path

from PIL import Image, ImageDraw, ImageFont

from magicid.clips.mp4 import read_clip
from magicid.evaluation.report.reading import IdentityData, read
from magicid.runs.directory import Run

METHODS = {"base": "Base model", "sft": "After SFT", "hpo": "After HPO"}
PEOPLE, PROMPTS = 2, 6
SIDE, GAP, LINE = 108, 8, 28  # pixels


def animate(run: Run, out: Path) -> None:
    """Write a looping animation with one row per person and one column per method."""
    people = read(run, PEOPLE).people
    rows = {(row.identity_id, row.method, row.seed): row for person in people for row in person.evaluation}
    pictures = []
    for seed, prompt in sorted({(row.seed, row.prompt) for row in rows.values()})[:PROMPTS]:
        clips = {
            _corner(line, column): read_clip(run.path(rows[person.identity.identity_id, method, seed].video_uri))[0]
            for line, person in enumerate(people)
            for column, method in enumerate(METHODS, 1)
        }
        background = _background(run, people, prompt)
        for frames in zip(*clips.values(), strict=True):
            pictures.append(background.copy())
            for corner, frame in zip(clips, frames):
                pictures[-1].paste(Image.fromarray(frame).resize((SIDE, SIDE), Image.Resampling.LANCZOS), corner)
    milliseconds = 1000 // run.recipe().sampling.fps
    pictures[0].save(out, save_all=True, append_images=pictures[1:], duration=milliseconds, loop=0, quality=70)


def _corner(line: int, column: int) -> tuple[int, int]:
    return GAP + column * (SIDE + GAP), LINE + line * (SIDE + GAP)


def _background(run: Run, people: list[IdentityData], prompt: str) -> Image.Image:
    """Draw the column titles, the prompt and four photos of each person."""
    width, bottom = _corner(len(people), 1 + len(METHODS))
    picture = Image.new("RGB", (width, bottom + LINE), "white")
    draw, font, half = ImageDraw.Draw(picture), ImageFont.load_default(15), SIDE // 2
    for column, title in enumerate(["Photos", *METHODS.values()]):
        draw.text((_corner(0, column)[0] + half, LINE / 2), title, "black", font, "mm")
    draw.text((width / 2, bottom + LINE / 3), f'"{prompt}"', "black", font, "mm")
    for line, person in enumerate(people):
        left, top = _corner(line, 0)
        for number, uri in enumerate(person.identity.photos[:4]):
            with Image.open(run.path(uri)) as photo:
                picture.paste(photo.resize((half, half)), (left + number % 2 * half, top + number // 2 * half))
    return picture


if __name__ == "__main__":
    animate(Run(sys.argv[1]), Path(__file__).parents[3] / "docs" / "demo.webp")
