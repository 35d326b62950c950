"""Compares the Ray Data clip pipeline with a single-process loop on the same clips and CPU cores.

    python benchmarks/bench_pipeline.py [--clips 160]

Both generate and score the clips with the same stage classes, and the timings include loading the models. The loop uses
all cores as torch threads. The Ray Data actor pools use one thread per actor and run concurrently. The script prints
the ratio of the two times, which should be at most 1.1.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time

import ray
import torch

from magicid import recipe
from magicid.backbones import base_sha256
from magicid.clips.prompts import load_prompts
from magicid.clips.wanted import base_clips
from magicid.runs.directory import Run
from magicid.schema import Clip
from ray_jobs.clips import passes
from ray_jobs.clips.stages import GenerateClips, ScoreIdentity, ScoreMotion, ScoreSemantics
from ray_jobs.cluster import connect
from ray_jobs.ray_data import packed


def run_single_process(settings: recipe.Recipe, run: Run, requested_clips: list[Clip]) -> int:
    """Run every stage in turn on each small batch of clips in this process, and return the number of clips."""
    torch.set_num_threads(os.cpu_count() or 1)
    arguments = (settings, run, "loop")
    stages = [stage(*arguments) for stage in (GenerateClips, ScoreIdentity, ScoreMotion)]
    stages.append(ScoreSemantics(*arguments, last=True))
    rows = 0
    for block in passes.blocks(requested_clips):
        batch = packed(block)
        for stage in stages:
            batch = stage(batch)
        rows += len(block)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clips", type=int, default=160)
    options = parser.parse_args()
    settings = recipe.load("face-world", {"base_clips": options.clips, "evaluation.clips": 0})
    prompts = [prompt for prompt in load_prompts(settings.prompts) if prompt.split == "training"]
    requested_clips = base_clips(settings, base_sha256(settings), prompts, "person")
    connect(settings)
    with tempfile.TemporaryDirectory() as pools_folder, tempfile.TemporaryDirectory() as loop_folder:
        started = time.perf_counter()
        rows = list(passes.make(settings, Run(pools_folder), "pools", requested_clips, lambda finished: None).values())
        pools_s = time.perf_counter() - started
        ray.shutdown()
        started = time.perf_counter()
        assert run_single_process(
            settings.with_overrides({"resources.threads": 0}), Run(loop_folder), requested_clips
        ) == len(rows)
        loop_s = time.perf_counter() - started
    assert all(row.error is None for row in rows)
    print(f"{len(rows)} clips of {settings.sampling.frames} frames, {os.cpu_count()} cores")
    print(f"Ray Data pools        {pools_s:6.1f} s")
    print(f"single-process loop   {loop_s:6.1f} s")
    print(f"pools : loop = {pools_s / loop_s:.2f} (goal <= 1.1)")


if __name__ == "__main__":
    main()
