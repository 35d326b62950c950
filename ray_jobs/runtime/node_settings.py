"""The environment and the memory of every Ray node that magicid starts, on this machine or in a Slurm job."""

from __future__ import annotations

import os

from magicid.utils import machine

TRIES = 4  # A node exits if its agents need more than 15 s for their imports, and that limit is not configurable.
_OBJECT_STORE_SHARE = 0.3  # Ray's default share of the memory
_OBJECT_STORE_BYTES = 4 << 30  # This cap suffices, because rows hold no pixels.

NODE_ENVIRONMENT = {
    # A small machine runs more actors than it has cores, about which Ray would otherwise warn.
    "RAY_worker_maximum_startup_concurrency": "8",
    # By default Ray lowers its workers' priority, so that any other busy program would starve them.
    "RAY_worker_niceness": "0",
}
"""The defaults of all nodes, including an endpoint's."""

JOB_ENVIRONMENT = {
    "OMP_WAIT_POLICY": "PASSIVE",  # Idle OpenMP threads sleep instead of spinning.
    # glibc keeps freed memory, because returning it to the kernel after every layer costs a tenth of the time on a CPU.
    "MALLOC_TRIM_THRESHOLD_": str(1 << 28),
    "MALLOC_MMAP_THRESHOLD_": str(1 << 25),
    "TOKENIZERS_PARALLELISM": "false",
    "RAY_CHDIR_TO_TRIAL_DIR": "0",  # Recipes name models relative to where Ray was started.
    "RAY_TRAIN_ENABLE_PREEMPTION_WATCHER": "0",  # It adds a process per trainer, on any node, and nothing reads it.
    "RAY_BACKEND_LOG_LEVEL": "fatal",  # Ray's logs would break up the progress bars.
    "LOG_NAME_UPDATE_INTERVAL_S": "10",  # Worker logs are not streamed to the driver.
    "RAY_LOG_MONITOR_MANY_FILES_THRESHOLD": "0",  # Below this number of files, Ray ignores that interval.
    "REPORTER_UPDATE_INTERVAL_MS": "30000",  # Collecting process statistics is costly.
}
"""The further defaults of a job's driver and workers."""


def set_defaults(variables: dict[str, str]) -> None:
    """Set the environment variables that the user has not set."""
    for name, value in variables.items():
        os.environ.setdefault(name, value)


def raylet_overrides() -> dict[str, str]:
    """Return the variables that make a raylet log its errors, in which `start_failures` finds failed workers."""
    return {"RAY_BACKEND_LOG_LEVEL": "error"} if os.environ.get("RAY_BACKEND_LOG_LEVEL") == "fatal" else {}


def split_memory() -> tuple[int, int]:
    """Return the bytes for the node's workers and for its object store. Ray does not see a Slurm job's limit."""
    total = machine.memory_bytes()
    store = min(int(_OBJECT_STORE_SHARE * total), _OBJECT_STORE_BYTES)
    return total - store, store
