"""Compares the server's sampler with the plain diffusers pipeline, in one process, on the face world model.

    python benchmarks/bench_serve.py [--rounds 5] [--threads N] [--batch 8]

It reports four ratios:

- (a) The throughput of 8 identities in one continuous batch, relative to loading, generating and unloading each adapter
  in turn. A second ratio excludes the baseline's loading time, to isolate the gain from batching.
- (b) The 99th percentile time to swap between two cached adapters, relative to the time for one video.
- (c) The time to read, verify and activate an uncached adapter, relative to the time for one video.
- (d) The time for a single video, relative to the plain pipeline with its adapter already loaded.

Timings cover prompt to frames and exclude MP4 encoding. The variants alternate in each round, and medians are used.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from diffusers import HunyuanVideoPipeline

from magicid import adapters, recipe
from magicid.models.backbones import load_backbone
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.models.locations import resolve
from magicid.recipe import Recipe
from magicid.training import lora
from magicid.videos._generation.adapter_loading import load_adapter
from magicid.videos._generation.sampler import BatchSampler
from serve.replica.adapter_cache import AdapterCache
from serve.schema import VideoRequest

GOALS = {"batch": 2.0, "swap": 0.01, "cold": 0.05, "alone": 1.05}
ACTIONS = ["nods", "waves", "walks", "jumps", "turns", "smiles", "dances", "runs"]


@dataclass(frozen=True)
class Video:
    """A video request and the location of the adapter that it uses."""

    location: str
    request: VideoRequest


def publish_videos(run: Path, settings: Recipe, count: int) -> list[Video]:
    """Publish `count` random adapters with the recipe's rank, and return one video request for each."""
    backbone = load_backbone(settings, parts=("transformer",))
    lora.attach(backbone.transformer, backbone.lora_target_modules(), settings.lora.rank, settings.lora.alpha)
    policy = lora.parameters(backbone.transformer, lora.POLICY)
    sampling = settings.sampling
    videos = []
    for number in range(count):
        random = torch.Generator().manual_seed(number)
        state = {name: 0.02 * torch.randn(tensor.shape, generator=random) for name, tensor in policy.items()}
        weights = adapters.to_bytes(backbone.lora_state_dict(state), settings.lora.rank, settings.lora.alpha)
        manifest = adapters.AdapterManifest(backbone.base_sha256, "", settings.lora.rank, settings.lora.alpha)
        ref = adapters.publish(str(run), f"person-{number}", weights, manifest)
        prompt = f"a person {ACTIONS[number % len(ACTIONS)]} on the beach"
        request = VideoRequest(
            prompt,
            sampling.frames,
            sampling.height,
            sampling.width,
            sampling.fps,
            sampling.steps,
            sampling.guidance_scale,
            seed=number,
        )
        videos.append(Video(ref.location, request))
    return videos


class DiffusersBaseline:
    """The baseline: an unmodified diffusers pipeline."""

    def __init__(self, settings: Recipe) -> None:
        self.settings = settings
        self.pipeline = HunyuanVideoPipeline.from_pretrained(resolve(settings.backbone.path), dtype=torch.float32)
        self.pipeline.set_progress_bar_config(disable=True)

    def load(self, location: str) -> None:
        self.pipeline.load_lora_weights(location)

    def unload(self) -> None:
        self.pipeline.unload_lora_weights()

    def generate(self, request: VideoRequest) -> np.ndarray:
        """Generate one video and return its frames (F, H, W, 3) in 0..1."""
        return self.pipeline(
            request.prompt,
            height=request.height,
            width=request.width,
            num_frames=request.frames,
            num_inference_steps=request.steps,
            guidance_scale=request.guidance_scale,
            generator=torch.Generator().manual_seed(request.seed),
            prompt_template={"template": self.settings.backbone.prompt_template, "crop_start": 0},
            max_sequence_length=self.settings.backbone.max_sequence_length,
            output_type="np",
        ).frames[0]

    def generate_all(self, videos: list[Video]) -> list[np.ndarray]:
        """Generate the videos sequentially, loading and unloading each adapter."""
        frames = []
        for video in videos:
            self.load(video.location)
            frames.append(self.generate(video.request))
            self.unload()
        return frames


class ServerSampler:
    """The server's batch sampler and adapter cache, used in the same way as in a replica."""

    def __init__(self, settings: Recipe, max_batch: int) -> None:
        backbone = load_backbone(settings)
        self.base_sha256 = backbone.base_sha256
        self.transformer = backbone.transformer
        self.max_batch = max_batch
        self.sampler = BatchSampler(backbone, max_batch=max_batch)
        self.cache = self.new_cache()

    def new_cache(self) -> AdapterCache:
        return AdapterCache(lambda location: load_adapter(location, self.base_sha256, self.transformer), 1 << 30)

    def generate_all(self, videos: list[Video]) -> list[np.ndarray]:
        """Generate the videos with continuous batching, admitting the next video whenever a slot is free."""
        waiting = list(enumerate(videos))
        frames: dict[int, np.ndarray] = {}
        while len(frames) < len(videos):
            while waiting and len(self.sampler.progress()) < self.max_batch:
                number, video = waiting.pop(0)
                self.sampler.admit(str(number), video.request, self.cache.acquire(video.location))
            finished = {}
            for sample in self.sampler.step():
                if sample.latents is None:
                    raise SystemExit(str(sample.error))
                video = videos[int(sample.key)]
                self.cache.release(video.location)
                finished[int(sample.key)] = (sample.latents, video.request)
            frames |= dict(zip(finished, self.sampler.decode_all(list(finished.values()))))
        return [frames[number] for number in range(len(videos))]


def timed(action: Callable[[], Any]) -> float:
    started = time.perf_counter()
    action()
    return time.perf_counter() - started


def swap_times(ours: ServerSampler, videos: list[Video], count: int) -> list[float]:
    """Time `count` swaps, each from requesting a cached adapter until it is active. Return the times in seconds."""

    def swap(location: str) -> None:
        ours.sampler._lora.set_rows([[ours.cache.acquire(location)]])
        ours.cache.release(location)

    return [timed(lambda n=n: swap(videos[n % len(videos)].location)) for n in range(count)]  # type: ignore[misc]


def cold_times(ours: ServerSampler, videos: list[Video]) -> list[float]:
    """Return the seconds from requesting each adapter from an empty cache until it is active."""

    def start(video: Video) -> LoraWeights:
        weights = ours.new_cache().acquire(video.location)
        ours.sampler._lora.set_rows([[weights]])
        return weights

    return [timed(lambda video=video: start(video)) for video in videos]  # type: ignore[misc]


def largest_difference(ours: list[np.ndarray], plain: list[np.ndarray]) -> float:
    """Return the largest absolute pixel difference between the two sets of videos, on a scale of 0 to 255."""
    return max(float(np.abs(a - 255 * b).max()) for a, b in zip(ours, plain))


def measure(settings: Recipe, rounds: int, batch: int) -> None:
    """Run all four measurements and print the results."""
    with tempfile.TemporaryDirectory() as folder:
        videos = publish_videos(Path(folder), settings, 8)
        plain = DiffusersBaseline(settings)
        ours = ServerSampler(settings, batch)
        # This also warms up both implementations.
        difference = largest_difference(ours.generate_all(videos), plain.generate_all(videos))
        times: dict[str, list[float]] = {name: [] for name in ("batch", "sequential", "ours alone", "plain alone")}
        plain_loaded = DiffusersBaseline(settings)
        plain_loaded.load(videos[0].location)
        plain_loaded.generate(videos[0].request)
        for _ in range(rounds):
            times["batch"].append(timed(lambda: ours.generate_all(videos)))
            times["sequential"].append(timed(lambda: plain.generate_all(videos)))
            for video in [videos[0]] * 3:
                times["ours alone"].append(timed(lambda: ours.generate_all([video])))  # noqa: B023
                times["plain alone"].append(timed(lambda: plain_loaded.generate(video.request)))  # noqa: B023
        swaps = swap_times(ours, videos, 40 * rounds)
        cold = [seconds for _ in range(rounds) for seconds in cold_times(ours, videos)]
    median = {name: statistics.median(values) for name, values in times.items()}
    video_s = median["ours alone"]
    count = len(videos)
    print(f"largest difference from the plain pipeline's pixels: {difference:.2f} of 255")
    for name in ("batch", "sequential"):
        print(f"  {name:<12} {60 * count / median[name]:8.1f} videos/min   ({median[name]:.2f} s for {count})")
    for name in ("ours alone", "plain alone"):
        print(f"  {name:<12} {median[name]:8.3f} s per video")
    ratio = median["sequential"] / median["batch"]
    swap_ratio = np.quantile(swaps, 0.99) / video_s
    cold_ratio = np.quantile(cold, 0.99) / video_s
    alone_ratio = video_s / median["plain alone"]
    print(f"(a) batch against load, generate, unload     {ratio:8.2f}   goal >= {GOALS['batch']}")
    print(f"    against sequential, without loading time {count * median['plain alone'] / median['batch']:8.2f}")
    print(f"(b) swap, p99                                {swap_ratio:8.4f}   goal <= {GOALS['swap']}")
    print(f"(c) cold adapter, p99                        {cold_ratio:8.4f}   goal <= {GOALS['cold']}")
    print(f"(d) one identity against the plain pipeline  {alone_ratio:8.2f}   goal <= {GOALS['alone']}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--threads", type=int, default=torch.get_num_threads())
    parser.add_argument("--batch", type=int, default=8)
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    print(f"face-world, float32, {options.threads} threads, batch of {options.batch}, {options.rounds} rounds")
    measure(recipe.load("face-world"), options.rounds, options.batch)


if __name__ == "__main__":
    main()
