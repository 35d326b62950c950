"""Stand-ins for the face detector and for steering, in clips of several people."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from torch import Tensor

from magicid.models.backbones import pipeline

RECIPES = ["hunyuan-480p", "wan-480p", "wan22-480p", "wan22-5b"]


def face(x: float, y: float, side: float = 16.0, score: float = 0.9) -> list[float]:
    return [x - side / 2, y - side / 2, x + side / 2, y + side / 2, score]


class Detector:
    """A fake face detector that returns the same faces for every image."""

    def __init__(self, *faces: list[float]) -> None:
        self.faces = np.array(faces).reshape(-1, 5)
        self.looks = 0

    def boxes(self, picture: np.ndarray) -> tuple[np.ndarray, None]:
        self.looks += 1
        return self.faces, None


@pytest.fixture
def detector(monkeypatch: pytest.MonkeyPatch) -> Detector:
    fake = Detector(face(96, 24), face(32, 24))
    monkeypatch.setattr(pipeline, "_face_detector", lambda folder, size, threshold: fake)
    monkeypatch.setattr(pipeline, "resolve", lambda location: Path(location))
    return fake


class RecordingSteering:
    """A fake steering object that records the model's predictions and adds a constant to the latents."""

    def __init__(self, change: float = 0.0) -> None:
        self.change = change
        self.seen = []

    def is_due(self, sigma: float) -> bool:
        return 0 < sigma < 0.9

    def move(self, latents: Tensor, clean: Tensor, sigma: float) -> Tensor:
        self.seen.append((sigma, clean))
        return latents + self.change
