"""Keeps all work off one GPU, by reserving it with an idle actor. Ray cannot exclude a single GPU of a node."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress
from typing import Any

import ray
from ray.util import metrics as ray_metrics

from ray_jobs.runtime.gpu_health import GpuId

_SEARCH_S = 30.0  # the longest wait for the next GPU while healthy ones are reserved


class QuarantineMetrics:
    """The Prometheus gauge of a job's quarantined GPUs."""

    def __init__(self) -> None:
        self._gauge = ray_metrics.Gauge(
            "magicid_fleet_quarantined_gpu",
            "1 while a run or a batch keeps work off a GPU, because another GPU did the work that it failed.",
            ("node", "gpu"),
        )
        self._exported: set[GpuId] = set()

    def report(self, quarantined: set[GpuId]) -> None:
        """Set the gauge of these GPUs to 1, and that of earlier ones to 0."""
        self._exported |= quarantined
        for gpu in self._exported:
            self._gauge.set(int(gpu in quarantined), {"node": gpu.node_name, "gpu": gpu.device})


class QuarantinedGpu:
    """An actor that only occupies its GPU."""

    def device(self) -> str:
        """Return the id of the GPU that Ray assigned."""
        return str(ray.get_gpu_ids()[0])


async def reserve(gpu: GpuId) -> None:
    """Reserve a GPU as soon as it is free, until this task is cancelled or the node is lost."""
    with suppress(ray.exceptions.RayError):
        while (holder := await _search(gpu)) is None:
            continue
        try:
            await asyncio.Event().wait()
        finally:
            ray.kill(holder)


async def _search(gpu: GpuId) -> Any:
    """Take the node's free GPUs until Ray assigns the wanted one. Return its actor, or None if it stays busy."""
    actor: Any = ray.remote(QuarantinedGpu)
    with ExitStack() as others, suppress(TimeoutError):
        while True:
            holder = actor.options(num_cpus=0, num_gpus=1, label_selector={"ray.io/node-id": gpu.node_id}).remote()
            release = others.enter_context(ExitStack())
            release.callback(ray.kill, holder)
            if await asyncio.wait_for(holder.device.remote(), _SEARCH_S) == gpu.device:
                release.pop_all()
                return holder
    return None
