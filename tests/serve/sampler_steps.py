"""Steps a replica's sampler until its videos finish, with a stand-in for the face detector."""

from __future__ import annotations

import numpy as np
from torch import Tensor

from magicid.videos._generation.sampler import BatchSampler


def finish(sampler: BatchSampler) -> dict[str, Tensor]:
    """Step until the batch is empty, and return each video's latents by key."""
    results = {}
    for _ in range(100):
        for sample in sampler.step():
            assert sample.latents is not None, sample.error
            results[sample.key] = sample.latents
        if not sampler.progress():
            return results
    raise AssertionError("the batch did not empty")


class Detector:
    """A fake face detector that finds `count` faces side by side."""

    def __init__(self, count: int) -> None:
        self.count = count

    def boxes(self, picture: np.ndarray) -> tuple[np.ndarray, None]:
        height, width = picture.shape[:2]
        middles = (np.arange(self.count) + 0.5) * width / max(1, self.count)
        return np.array([[x - 8, height / 4, x + 8, height / 4 + 16, 0.9] for x in middles]).reshape(-1, 5), None
