"""Writes photos with masks, and checks them as a job does."""

from __future__ import annotations

import shutil
from pathlib import Path

import numpy as np
from PIL import Image

from magicid import recipe
from magicid.people import contact_sheet
from magicid.people.identities import ManifestRow, check_identity
from magicid.schema import Identity
from tests.people.photo_check import EXAMPLES

MASKED = recipe.load("face-world", {"sft.masked": True})
SEGMENTED = MASKED.with_overrides({"sft.segmenter": "models/absent"})
OWN = np.pad(np.full((80, 70), 255, np.uint8), ((10, 6), (16, 10)))


def write_photos(folder: Path) -> ManifestRow:
    """Copy three photos into `folder/people/ada`, and give the first one a mask."""
    (ada := folder / "people" / "ada").mkdir(parents=True)
    Image.fromarray(OWN).save(ada / "01-masklabel.png")
    return ManifestRow("ada", [str(shutil.copy(EXAMPLES / "ada" / f"0{n}.png", ada)) for n in (1, 2, 3)])


def check(row: ManifestRow, settings: recipe.Recipe = MASKED, in_use: tuple[str, ...] = ()) -> Identity:
    return check_identity(row, settings, contact_sheet.load_face_reader(settings), None, "run", in_use)
