"""Measures the share of a pass in which the generator's GPU would wait for CPU work.

    python -m benchmarks.bench_overlap [--clips 16] [--serial]

One generator with a logical GPU runs `wan22-5b`'s pass on Ray Data. Its video model sleeps for 20 s per clip and
returns 704p frames, and the reward networks answer at once. Storage, MP4 encoding and decoding, and camera estimation
are real. The pass lasts from the start of the first clip until the driver has the last row. Faces are left out,
because other processes rate them.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import ray
import torch

from benchmarks.bench_mp4 import footage
from magicid import recipe
from magicid.clips import generation
from magicid.rewards.built_in import OpticalFlow, PromptFollowing
from magicid.rewards.dynamics import MotionReward
from magicid.runs.directory import Run
from magicid.schema import TRAINED_CLIP, Clip
from ray_jobs.clips import passes, stages

DENOISING_S = 20.0


class SleepingModel:
    """Stands in for the video model, and appends the time at which each clip starts to `log`."""

    base_sha256 = ""
    parts = stages.GenerateClips.parts

    def __init__(self, settings: recipe.Recipe, log: str) -> None:
        self.frames = footage(settings.sampling.height, settings.sampling.width)
        self.log = log

    def with_quality(self, *_: Any, **__: Any) -> SleepingModel:
        return self

    with_sampling = with_quality

    def encode_prompts(self, _: Any) -> dict[str, torch.Tensor]:
        return {"text": torch.zeros(1, 512, 4096)}

    def sample_text(self, *_: Any) -> torch.Tensor:
        began = time.time()
        with open(self.log, "a") as file:
            print(began, file=file)
        self.frames = np.roll(self.frames, 16, axis=2)  # No two clips are equal.
        time.sleep(began + DENOISING_S - time.time())
        return torch.zeros(1, 48, 16, 44, 80)

    def decode(self, _: Any) -> np.ndarray:
        return self.frames[None]

    def encode_video(self, _: Any) -> torch.Tensor:
        return torch.zeros(1, 48, 16, 44, 80)


class NoFlow(torch.nn.Linear):
    """Stands in for RAFT."""

    def forward(self, first: torch.Tensor, second: torch.Tensor, num_flow_updates: int) -> list[torch.Tensor]:
        return [torch.zeros_like(first[:, :2])]


class Generate(stages.GenerateClips):
    torch_modules = ()

    def setup(self) -> None:
        model = SleepingModel(self.recipe, self.run.path("starts.txt"))
        with mock.patch.object(generation, "load_backbone", return_value=model):
            super().setup()


class Motion(stages.ScoreMotion):
    def setup(self) -> None:
        rewards = self.recipe.rewards
        self.reward = object.__new__(OpticalFlow)  # without loading its model
        self.reward.network = MotionReward(NoFlow(1, 1), window=rewards.motion_window, definition=rewards.definition)


class Semantics(stages.ScoreSemantics):
    torch_modules = ()

    def setup(self) -> None:
        self.reward = object.__new__(PromptFollowing)
        self.reward.network = argparse.Namespace(score=lambda *_: 5.0)


def main() -> None:
    """Run one pass, and print the share."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clips", type=int, default=16)
    parser.add_argument("--serial", action="store_true", help="work on one clip at a time")
    options = parser.parse_args()
    settings = recipe.load("wan22-5b", {"repository.attempts": 1} if options.serial else {}).without_fast_mode()
    clips = [
        Clip(f"{seed:024x}", TRAINED_CLIP, "ada", "sft", "", "a person", seed, still_uri=f"{seed}.safetensors")
        for seed in range(options.clips)
    ]
    ray.init(address="local", num_cpus=2, num_gpus=1, include_dashboard=False)
    ends: list[float] = []
    with tempfile.TemporaryDirectory() as folder, mock.patch.object(stages, "STAGES", (Generate, Motion, Semantics)):
        made = passes.generate_and_score(settings, Run(folder), "job", clips, lambda _: ends.append(time.time()))
        starts = np.loadtxt(Path(folder, "starts.txt"), ndmin=1)
    ray.shutdown()
    assert not any(row.again for row in made.values()), made
    total_s = ends[-1] - starts[0]
    last_s = ends[-1] - starts[-1] - DENOISING_S
    waiting_s = total_s - len(clips) * DENOISING_S
    print(f"{len(clips)} clips took {total_s:.1f} s")
    print(f"the generator waited {waiting_s - last_s:.1f} s between clips and {last_s:.1f} s after the last")
    print(f"waiting : pass = {waiting_s / total_s:.1%} (goal <= 5%)")


if __name__ == "__main__":
    main()
