"""Draws a grid of frames that compares the video model's clips with the face world renderer's ground-truth clips."""

from __future__ import annotations

from collections.abc import Sequence

import cv2
import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFont

from magicid.world.language import ACTIONS

SIDE = 96
GAP = 2
MARGIN = 16
LABEL = 18
SHOWN = 6  # The number of frames shown per clip.
_INK = (60, 60, 66)
_PAPER = (255, 255, 255)


def contact_sheet(
    generated: NDArray[np.uint8], rendered: NDArray[np.uint8], prompts: Sequence[str], rows: int = len(ACTIONS)
) -> Image.Image:
    """Draw a grid with one row per prompt: generated frames on the left, and ground-truth frames on the right.

    `generated` and `rendered` each hold N clips (N, F, H, W, 3), of which the first `rows` are shown. The image is
    quantized to 256 colours, which cuts its file size to a third.
    """
    strip_width = SHOWN * (SIDE + GAP) - GAP
    width = 3 * MARGIN + 2 * strip_width
    height = MARGIN + LABEL + rows * (SIDE + LABEL) + MARGIN
    sheet = Image.new("RGB", (width, height), _PAPER)
    draw = ImageDraw.Draw(sheet)
    font = ImageFont.load_default(12)
    for column, (title, clips) in enumerate((("generated", generated), ("the renderer", rendered))):
        left = MARGIN + column * (strip_width + MARGIN)
        draw.text((left, MARGIN // 2), title, _INK, font)
        for row, frames in enumerate(clips[:rows]):
            top = MARGIN + LABEL + row * (SIDE + LABEL)
            if column == 0:
                draw.text((left, top + SIDE + 1), prompts[row], _INK, font)
            for number, index in enumerate(np.linspace(0, len(frames) - 1, SHOWN).round().astype(int)):
                thumbnail = cv2.resize(frames[index], (SIDE, SIDE), interpolation=cv2.INTER_CUBIC)
                sheet.paste(Image.fromarray(thumbnail), (left + number * (SIDE + GAP), top))
    return sheet.quantize(256, dither=Image.Dither.NONE)
