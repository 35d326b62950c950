"""Well-lit portraits across skin tones and walls, which are simulated by recolouring a photo."""

from __future__ import annotations

import cv2
import numpy as np
from PIL import ImageColor

# The Monk Skin Tone Scale (Ellis Monk and Google, CC BY 4.0), from light to dark.
TONES = ["#f6ede4", "#f3e7db", "#f7ead0", "#eadaba", "#d7bd96", "#a07e56", "#825c43", "#604134", "#3a312a", "#292420"]
WALLS = {
    "white": "#f0f0ee",
    "cream": "#e4d096",
    "grey": "#808080",
    "wood": "#7a5230",
    "blue": "#4a6fa5",
    "black": "#19191b",
}
_GAMMA = 2.2


def recolour(pixels, box, landmarks, tone: str, wall: str) -> np.ndarray:
    """Return an RGB photo whose cheeks have the colour `tone`, and whose head is before a plain wall.

    The skin keeps its shading, and the eyes keep their brightness, as they do under one light.
    """

    def ellipse(centre, axes, softness):
        mask = np.zeros(pixels.shape[:2], np.float32)
        cv2.ellipse(mask, (tuple(map(float, centre)), (2 * float(axes[0]), 2 * float(axes[1])), tilt), 1, -1)
        return cv2.GaussianBlur(mask, (0, 0), softness * width)[..., None]

    width, height = box[2:] - box[:2]
    centre = (box[:2] + box[2:]) / 2
    eyes_x, eyes_y = landmarks[1] - landmarks[0]
    tilt = float(np.degrees(np.arctan2(eyes_y, eyes_x)))
    light = (pixels / 255) ** _GAMMA
    cheeks = sum(ellipse((landmarks[side] + landmarks[3 + side]) / 2, (0.07 * width,) * 2, 0.01) for side in (0, 1))
    gain = (np.array(ImageColor.getrgb(tone)) / 255) ** _GAMMA / np.median(light[cheeks[..., 0] > 0.5], axis=0)
    eyes = sum(ellipse(eye, (0.08 * width, 0.028 * width), 0.008) for eye in landmarks[:2])
    recoloured = 255 * (light * gain ** (1 - eyes.clip(0, 1))).clip(0, 1) ** (1 / _GAMMA)
    head = ellipse(centre - (0, 0.08 * height), (0.58 * width, 0.62 * height), 0.01)
    return (head * recoloured + (1 - head) * np.array(ImageColor.getrgb(wall))).round().astype(np.uint8)
