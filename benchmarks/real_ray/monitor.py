"""Samples a benchmark's processes, memory and stored weights, and stops it before it overloads the machine."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.real_ray import events
from benchmarks.real_ray.cluster import Cluster

MAX_PROCESSES = 700
LEAST_FREE_GIB = 3
FIGURES = ("processes", "trainers", "head_processes", "head_mib", "driver_mib")  # of a sample
_ADAPTERS_PER_CHECKPOINT = 3  # the LoRA and AdamW's two moments


class OverloadError(Exception):
    """The benchmark has reached its limit of processes or of memory."""


def sample(cluster: Cluster, driver_pid: int | None = None) -> None:
    """Record an event of the kind "sample". A forked worker and its placeholder count as one process.

    Raises:
        OverloadError: the benchmark must stop.
    """
    titles = [title for title in map(_title, psutil.Process().children(recursive=True)) if title not in ("", "cat")]
    processes = len(titles)
    free_gib = psutil.virtual_memory().available / 2**30
    if processes > MAX_PROCESSES or free_gib < LEAST_FREE_GIB:
        raise OverloadError(
            f"stopped at {processes} processes and {free_gib:.1f} GiB of free memory; the limits are {MAX_PROCESSES} "
            f"and {LEAST_FREE_GIB}, so use fewer GPUs"
        )
    head = [cluster.head.process.pid, *(child.pid for child in _children(cluster.head.process.pid))]
    events.record(
        "sample",
        processes=processes,
        trainers=sum(title.startswith("ray::TrainController") for title in titles),
        free_gib=free_gib,
        cpu_share=psutil.cpu_percent() / 100,
        head_processes=len(head),
        head_mib=sum(map(_memory_mib, head)),
        driver_mib=_memory_mib(driver_pid) if driver_pid else 0,
        adapter_files=size_in_adapters(events.folder() / "run"),
    )


def size_in_adapters(run: Path) -> int:
    """Return the size of all weights and checkpoints in a run, as a multiple of one adapter's."""
    return sum(
        (_ADAPTERS_PER_CHECKPOINT if folder.endswith("checkpoints") else 1) * name.endswith(".safetensors")
        for top in ("training", "adapters")
        for folder, _, names in os.walk(run / top)
        for name in names
    )


def _children(pid: int) -> list[psutil.Process]:
    return psutil.Process(pid).children(recursive=True)


def _title(process: psutil.Process) -> str:
    with suppress(psutil.Error):
        return " ".join(process.cmdline())
    return ""


def _memory_mib(pid: int) -> int:
    """Return a process's resident memory without the pages of files, such as libraries, which processes share."""
    with suppress(psutil.Error):
        memory = psutil.Process(pid).memory_info()
        return (memory.rss - memory.shared) >> 20
    return 0
