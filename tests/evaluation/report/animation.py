"""Makes the README's animation from a finished run: each person's photo above their evaluation clips.

After the run of the test people in docs/results.md, this command writes docs/demo.webp:

    python -m tests.evaluation.report.animation runs/test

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
PEOPLE = 8
PROMPTS = 4

# These sizes are in pixels.
SIDE = 80
GAP = 4
LABEL_WIDTH = 96
PROMPT_HEIGHT = 28


def animate(run: Run, out: Path) -> None:
    """Write a looping animation with one column per person and one row per method."""
    people = read(run, PEOPLE).people
    rows = {(row.identity_id, row.method, row.seed): row for person in people for row in person.evaluation}
    pictures = []
    for seed, prompt in sorted({(row.seed, row.prompt) for row in rows.values()})[:PROMPTS]:
        clips = {
            _corner(line, column): read_clip(run.path(rows[person.identity.identity_id, method, seed].video_uri))[0]
            for column, person in enumerate(people)
            for line, method in enumerate(METHODS, 1)
        }
        background = _background(run, people, prompt)
        for frames in zip(*clips.values(), strict=True):
            pictures.append(background.copy())
            for corner, frame in zip(clips, frames):
                pictures[-1].paste(Image.fromarray(frame).resize((SIDE, SIDE), Image.Resampling.LANCZOS), corner)
    milliseconds = 1000 // run.recipe().sampling.fps
    pictures[0].save(out, save_all=True, append_images=pictures[1:], duration=milliseconds, loop=0, quality=70)


def _corner(line: int, column: int) -> tuple[int, int]:
    return LABEL_WIDTH + column * (SIDE + GAP), GAP + line * (SIDE + GAP)


def _background(run: Run, people: list[IdentityData], prompt: str) -> Image.Image:
    """Draw the rows' labels, the prompt and each person's first photo."""
    width, bottom = _corner(1 + len(METHODS), len(people))
    picture = Image.new("RGB", (width, bottom + PROMPT_HEIGHT), "white")
    draw = ImageDraw.Draw(picture)
    font = ImageFont.load_default(15)
    for line, label in enumerate(["Photo", *METHODS.values()]):
        _, top = _corner(line, 0)
        draw.text((GAP, top + SIDE / 2), label, "black", font, "lm")
    draw.text(((LABEL_WIDTH + width) / 2, bottom + PROMPT_HEIGHT / 2), f'"{prompt}"', "black", font, "mm")
    for column, person in enumerate(people):
        with Image.open(run.path(person.identity.photos[0])) as photo:
            picture.paste(photo.resize((SIDE, SIDE), Image.Resampling.LANCZOS), _corner(0, column))
    return picture


if __name__ == "__main__":
    animate(Run(sys.argv[1]), Path(__file__).parents[3] / "docs" / "demo.webp")
