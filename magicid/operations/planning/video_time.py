"""Estimates the time from a request to its verified and stored video, on an idle replica that has loaded its model.

It leaves out the safeguards and the storage's latency, which depend on the endpoint's settings.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass, replace

from magicid.operations.planning._host_time import HostSeconds
from magicid.operations.planning._streaming_time import OffloadSeconds, video_copy_seconds
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.scaling import speedup
from magicid.recipe import Quality, Recipe

TEXT_S = 0.2  # assumed, from SGLang's baselines for an H100
COMPILE_FACTOR = 1.3  # the speed-up that FastVideo published for Wan 2.1 1.3B
# The CPU seconds of rating one person's video with YuNet and SFace, measured by benchmarks/bench_rating.py. Several
# cores share only the models' part. The person's photos are embedded while the video is denoised.
RATING_MODELS_S = 1.00
RATING_SERIAL_S = 0.10


@dataclass(frozen=True)
class VideoTime:
    """The seconds of the consecutive parts of one served video. `copying` is the time for streamed weights."""

    text: float
    transformer: float
    decoding: float
    mp4: float
    rating: float = 0.0
    copying: float = 0.0

    @property
    def total(self) -> float:
        """The seconds from the request to the file."""
        return float(sum(astuple(self)))


def rating_seconds(recipe: Recipe, cores: int = 1) -> float:
    """Estimate the seconds of one video's face rating. They are 0 without a recogniser, or with a tiny bundled one."""
    recogniser = recipe.evaluation.identity
    return RATING_SERIAL_S + RATING_MODELS_S / cores if recogniser and not recogniser.startswith("world:") else 0.0


def text_seconds(costs: Costs) -> float:
    """Estimate the seconds of encoding a new prompt, including the copy of offloaded text encoders."""
    return TEXT_S + OffloadSeconds(costs.recipe, costs.sizes).prompt()


def video_time(costs: Costs, quality: Quality, speed: float, gpus: int = 1) -> VideoTime:
    """Estimate one video with `replica_gpus=gpus`, where each GPU runs the transformer at `speed` FLOPs per second."""
    recipe = costs.recipe
    host_s = HostSeconds(recipe, costs.sizes).video(quality)
    transformer = max(host_s, costs.video(quality) / speed / (COMPILE_FACTOR if recipe.backbone.compile else 1.0))
    decoding = costs.decoding() / (costs.vae_speed() * speed)
    copying = video_copy_seconds(recipe, costs.sizes, quality)
    video = VideoTime(text_seconds(costs), transformer, decoding, costs.mp4_seconds(), copying=copying)
    return on_gpus(video, recipe, gpus, host_s)


def on_gpus(video: VideoTime, recipe: Recipe, gpus: int, host_s: float = 0.0) -> VideoTime:
    """Convert a video's times on one GPU to those with `replica_gpus=gpus`.

    Args:
        host_s: the seconds of the host's work for the transformer, which further GPUs do not shorten.
    """
    return replace(
        video,
        transformer=max(video.transformer / speedup(gpus), min(video.transformer, host_s)),
        decoding=video.decoding / (1.0 if recipe.backbone.tile_vae else speedup(gpus)),
        rating=rating_seconds(recipe, cores=gpus),  # A replica rates on at least one core per GPU.
    )
