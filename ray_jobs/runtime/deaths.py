"""Finds out why a worker died, because only its own crash or time limit may count against its GPU."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from pathlib import Path

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ray_jobs.runtime.node_check import RELEASE_ONLY
from ray_jobs.runtime.tasks import start_task
from ray_jobs.runtime.trials import Death

# Ray reports the cause of an actor's death only as text.
_LOW_MEMORY = re.compile("low on memory|NODE_OUT_OF_MEMORY")
_UNEXPECTED_EXIT = re.compile("Worker exit type: (SYSTEM_ERROR|USER_ERROR)")
_PROBE_S = 60.0


def kernel_memory_kills() -> int:
    """Return how many processes this machine's kernel has killed for lack of memory. It is 0 except on Linux."""
    with suppress(OSError):
        if found := re.search(r"^oom_kill (\d+)$", Path("/proc/vmstat").read_text(), re.MULTILINE):
            return int(found[1])
    return 0


async def explain_death(error: BaseException, node_id: str, earlier_memory_kills: int) -> Death:
    """Return the cause of an actor's death, given Ray's error and the node's earlier `kernel_memory_kills`."""
    if isinstance(error, ray.exceptions.OutOfMemoryError) or _LOW_MEMORY.search(str(error)):
        return Death.HOST_MEMORY
    if not _UNEXPECTED_EXIT.search(str(error)):
        return Death.EXTERNAL
    on_node = NodeAffinitySchedulingStrategy(node_id, soft=False)
    options = {"num_cpus": 0, "max_calls": 1, "max_retries": 0, "scheduling_strategy": on_node}
    try:
        memory_kills = await asyncio.wait_for(start_task(options, RELEASE_ONLY, kernel_memory_kills), _PROBE_S)
    except TimeoutError, ray.exceptions.RayError:  # The node is going down.
        return Death.EXTERNAL
    return Death.HOST_MEMORY if memory_kills > earlier_memory_kills else Death.OWN
