"""Draws rows of face-world frames as one picture."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw

_TILE, _LABEL_WIDTH = 96, 130  # in pixels


def labelled_rows(rows: Mapping[str, Sequence[NDArray[np.uint8]]]) -> Image.Image:
    """Return a picture with one row of square RGB frames (H, W, 3) for each label."""
    sheet = Image.new("RGB", (_LABEL_WIDTH + _TILE * max(map(len, rows.values())), _TILE * len(rows)), "white")
    for row, (label, frames) in enumerate(rows.items()):
        ImageDraw.Draw(sheet).text((8, (row + 0.5) * _TILE), label, "black", anchor="lm", font_size=15)
        for place, frame in enumerate(frames):
            tile = Image.fromarray(frame).resize((_TILE - 2, _TILE - 2), Image.Resampling.LANCZOS)
            sheet.paste(tile, (_LABEL_WIDTH + place * _TILE, row * _TILE))
    return sheet
