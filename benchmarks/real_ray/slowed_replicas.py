"""Lets an endpoint's replicas generate the face world's videos on the CPU, while each step also sleeps."""

from __future__ import annotations

import importlib
import time
from typing import Any

from benchmarks.real_ray import events

STEP_S = 4.0


def install() -> None:
    """Change the replicas in this process, and thus in its forks."""
    from magicid.videos._generation.sampler import BatchSampler
    from serve.replica import deployment

    for name in ("serve.app", "serve.api", "serve.replica.worker", "ray_jobs.generate", "diffusers.pipelines.wan"):
        importlib.import_module(name)
    step = BatchSampler.step

    def slowed_step(sampler: BatchSampler) -> Any:
        started = time.time()
        time.sleep(STEP_S)
        events.record("step", started, gpu=events.own_gpu())
        return step(sampler)

    deployment.assigned_device = lambda: "cpu"
    BatchSampler.step = slowed_step
