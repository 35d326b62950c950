"""Generates the example identities: ``python -m magicid.world.examples OUT`` writes their photos and a manifest.

None of the face world's networks saw these people in training. Training people come from ``sample_people`` with seeds
below 1,000,000, whereas the examples use seeds of 9,000,000 and above.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from PIL import Image

from magicid.world.language import caption
from magicid.world.renderer import photo_places, render_photos, sample_people

EXAMPLE_PEOPLE: tuple[tuple[str, int], ...] = (
    ("ada", 9_000_031),
    ("bruno", 9_000_033),
    ("chidi", 9_000_036),
    ("dana", 9_000_017),
)
"""The name and seed of each example person."""

DEMO_PEOPLE = 2  # The demo uses the first two example people.
CLASS_WORD = "person"  # All examples use the same class word so that they can share the base model's clips.

PHOTO_COUNTS = (5, 6, 4, 5)
PHOTO_SIZE = 96

_VIDEO_REQUESTS = """\
person,prompt,file,seed,candidates,campaign
ada,a {class_word} talks in the snow,winter/ada.mp4,,3,Winter
bruno,a {class_word} talks in the snow,winter/bruno.mp4,,3,Winter
ada,a {class_word} nods on the beach,summer/ada.mp4,7,,Summer
bruno,a {class_word} nods on the beach,summer/bruno.mp4,7,,Summer
ada,a {class_word} turns around in the kitchen,,,,"Home, part 1"
bruno,a {class_word} shakes the head in the forest,,,,Outdoors
"""


def write_examples(out: Path) -> list[dict[str, Any]]:
    """Write the example people's photos and manifest, and return the manifest's rows.

    The photos are saved as ``out/<name>/NN.png`` and the manifest as ``out/manifest.jsonl``.

    The columns are id, owner, photos (paths relative to the manifest), captions, class_word, consent_status, consent
    and priority.
    """
    rows: list[dict[str, Any]] = []
    for rank, ((name, seed), count) in enumerate(zip(EXAMPLE_PEOPLE, PHOTO_COUNTS, strict=True)):
        folder = out / name
        folder.mkdir(parents=True, exist_ok=True)
        photos = []
        for number, photo in enumerate(render_photos(sample_people(1, seed)[0], count, seed, size=PHOTO_SIZE), 1):
            path = folder / f"{number:02d}.png"
            Image.fromarray(photo).save(path, optimize=True)
            photos.append(path.relative_to(out).as_posix())
        rows.append(
            {
                "id": name,
                "owner": "face-world",
                "photos": photos,
                "captions": [
                    caption(None, int(place), class_word="{class_word}") for place in photo_places(count, seed)
                ],
                "class_word": CLASS_WORD,
                "consent_status": "granted",
                "consent": f"synthetic:face-world/{seed}",
                "priority": len(EXAMPLE_PEOPLE) - rank,
            }
        )
    _write_manifest(out / "manifest.jsonl", rows)
    return rows


def write_folder(out: Path) -> Path:
    """Recreate the data of the repository's ``examples/`` folder in ``out``.

    All example people are written to ``out/identities``. A separate demo manifest lists the first two of them,
    and ``out/videos.csv`` requests a batch of their videos. An existing table is kept, because users edit it.

    Returns:
        The path of the demo manifest, ``out/demo.jsonl``.
    """
    rows = write_examples(out / "identities")[:DEMO_PEOPLE]
    demo = out / "demo.jsonl"
    _write_manifest(demo, [{**row, "photos": [f"identities/{photo}" for photo in row["photos"]]} for row in rows])
    if not (table := out / "videos.csv").exists():
        table.write_text(_VIDEO_REQUESTS, encoding="utf-8")
    return demo


def _write_manifest(file: Path, rows: list[dict[str, Any]]) -> None:
    file.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit("usage: python -m magicid.world.examples OUT")
    for written in write_examples(Path(sys.argv[1])):
        print(written["id"], len(written["photos"]), "photos")
