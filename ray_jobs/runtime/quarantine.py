"""Keeps all work off one GPU, by reserving it with an idle actor. Ray cannot exclude a single GPU of a node."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress
from typing import Any

import ray

from ray_jobs.runtime.gpu_health import GpuId

_SEARCH_S = 30.0  # the longest wait for the next GPU while healthy ones are reserved


class QuarantinedGpu:
    """An actor that only occupies its GPU."""

    def device(self) -> str:
        """Return the id of the GPU that Ray assigned."""
        return str(ray.get_gpu_ids()[0])


async def quarantine(gpu: GpuId, seconds: float) -> None:
    """Reserve a GPU as soon as it is free, and release it `seconds` after this call."""
    with suppress(TimeoutError, ray.exceptions.RayError):  # The node may be lost.
        async with asyncio.timeout(seconds):
            while (holder := await _reserve(gpu)) is None:
                continue
            try:
                await asyncio.sleep(seconds)
            finally:
                ray.kill(holder)


async def _reserve(gpu: GpuId) -> Any:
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
