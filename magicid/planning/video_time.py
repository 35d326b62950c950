"""Estimates the time from a request to its stored video, on an idle replica that has loaded its model.

It leaves out the face rating, the safeguards and the storage's latency, which depend on the endpoint's settings.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass

from magicid.planning.costs import Costs
from magicid.planning.scaling import speedup
from magicid.recipe import Quality

TEXT_S = 0.2  # assumed, from SGLang's baselines for an H100
COMPILE_FACTOR = 1.3  # the speed-up that FastVideo published for Wan 2.1 1.3B


@dataclass(frozen=True)
class VideoTime:
    """The seconds of the consecutive parts of one served video."""

    text: float
    transformer: float
    decoding: float
    mp4: float

    @property
    def total(self) -> float:
        """The seconds from the request to the file."""
        return float(sum(astuple(self)))


def video_time(costs: Costs, quality: Quality, speed: float, gpus: int = 1) -> VideoTime:
    """Estimate one video with `replica_gpus=gpus`, where each GPU runs the transformer at `speed` FLOPs per second."""
    backbone = costs.recipe.backbone
    transformer = costs.video(quality) / speed / speedup(gpus) / (COMPILE_FACTOR if backbone.compile else 1.0)
    decoding = costs.decoding() / (costs.vae_speed() * speed) / (1.0 if backbone.tile_vae else speedup(gpus))
    return VideoTime(TEXT_S, transformer, decoding, costs.mp4_seconds())
