"""A complete reward, which prefers well-exposed clips. Try it from the checkout:

PYTHONPATH=examples magicid run --recipe demo --identities examples/demo.jsonl --out runs/exposure \
    --rewards.extra=exposure:Exposure
"""

import numpy as np

from magicid.rewards.base import Frames, Reward

LUMA = np.array([0.2126, 0.7152, 0.0722], np.float32) / 255  # The weights of R, G and B in ITU-R BT.709.
MID_GREY = 0.5
SPREAD = 0.2  # As in Mertens, Kautz and Van Reeth, "Exposure Fusion" (2007).


class Exposure(Reward):
    """Rates how close a clip's pixels are to mid-grey, from 0.04 (black or white) to 1."""

    name = "exposure"
    cpus = 0.2
    tolerance = 0.1  # A checkpoint that loses more than this counts as worse.

    def score(self, frames: Frames, prompt: str, fps: int) -> float:
        """Return the mean over all pixels of the uint8 RGB frames (F, H, W, 3)."""
        scores = []
        for frame in frames:  # A whole 720p clip in float32 would take a gigabyte.
            distance = (frame @ LUMA - MID_GREY) / SPREAD
            scores.append(np.exp(-(distance**2) / 2).mean())
        return float(np.mean(scores))
