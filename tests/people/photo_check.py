"""Builds photos, and checks them as a job does."""

from __future__ import annotations

import io
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from magicid import recipe as recipes
from magicid.people.identities import ManifestRow, check_identity

RECIPE = recipes.load("face-world", {"identities.min_face_px": 20, "identities.min_photos": 3})
EXAMPLES = Path(__file__).parents[2] / "examples" / "identities"


@dataclass(frozen=True)
class Face:
    box: np.ndarray
    embedding: np.ndarray
    score: float = 0.9


class PictureReader:
    """A face reader that reads the photo's first row: pixel k = (angle in degrees, size in px, 1) is one face."""

    def detect(self, image_HWC: np.ndarray) -> list[Face]:
        detected = []
        for angle, size, is_face in image_HWC[0].astype(float):
            if is_face == 1:
                turn = np.deg2rad(angle)
                embedding = np.array([np.cos(turn), np.sin(turn)], np.float32)
                detected.append(Face(np.array([5, 5, 5 + size, 6 + size], np.float32), embedding))
        return detected


def photo(*faces: tuple[int, int], seed: int = 0, height: int = 40) -> bytes:
    pixels = np.random.default_rng(seed).integers(2, 256, (height, 40, 3), dtype=np.uint8)
    for column, (angle, size) in enumerate(faces):
        pixels[0, column] = (angle, size, 1)
    buffer = io.BytesIO()
    Image.fromarray(pixels).save(buffer, "PNG")
    return buffer.getvalue()


def check(tmp_path: Path, photos: list[bytes], recipe: recipes.Recipe = RECIPE, **columns: Any) -> Any:
    folder = tmp_path / "in"
    folder.mkdir()
    locations = []
    for number, data in enumerate(photos):
        (folder / f"{number}.png").write_bytes(data)
        locations.append(str(folder / f"{number}.png"))
    row = ManifestRow("ada", locations, "owner", **columns)
    return check_identity(row, recipe, PictureReader(), PictureReader(), str(tmp_path / "run"))
