"""Reads how many CPUs and how much host memory the machine, the control groups and Slurm allow this process.

psutil reports the physical memory. The control groups are read here, because Ray reads only the root group: that is a
container's, but not a Slurm job's.
"""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import psutil

_OWN_GROUPS = Path("/proc/self/cgroup")
_GROUP_ROOT = Path("/sys/fs/cgroup")


@dataclass(frozen=True)
class HostMemory:
    """The host memory that this process may use.

    Attributes:
        free_gib: the part of `gib` that other programs leave now.
        limit: what sets `gib`, such as "WSL2's limit".
        advice: the action that raises that limit.
    """

    gib: float
    free_gib: float
    limit: str
    advice: str


def is_wsl() -> bool:
    """Return whether this is the Windows Subsystem for Linux, or a container in it."""
    return "microsoft" in platform.release().lower()


def cpus() -> int:
    """Return the whole CPUs that the affinity, the control groups' quotas and a Slurm allocation allow; at least 1."""
    limits: list[int] = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else psutil.cpu_count() or 1]
    for group in _control_groups("cpu"):
        text = (
            read_or_empty(group / "cpu.max")
            or f"{read_or_empty(group / 'cpu.cfs_quota_us')} {read_or_empty(group / 'cpu.cfs_period_us')}"
        )
        quota, _, period = text.partition(" ")
        if quota.isdecimal() and period.isdecimal():
            limits.append(int(quota) // int(period))
    if allocated := _slurm_number("CPUS_ON_NODE"):  # Not every site enforces its allocations.
        limits.append(allocated)
    return max(1, min(limits))


def memory_bytes() -> int:
    """Return the host memory that the machine, the control groups and a Slurm allocation allow, without swap."""
    limits = [int(psutil.virtual_memory().total), *(limit for limit, _ in _group_memory())]
    # A job that asks for memory per GPU may also carry the site's default per CPU or per node.
    if allocated_mib := (
        _slurm_number("MEM_PER_GPU") * _slurm_number("GPUS_ON_NODE")
        or _slurm_number("MEM_PER_NODE")
        or _slurm_number("MEM_PER_CPU") * _slurm_number("CPUS_ON_NODE")
    ):
        limits.append(allocated_mib << 20)
    return min(limits)


def _group_memory() -> Iterator[tuple[int, int]]:
    """Yield the limit of each control group that has one, and the bytes in use there apart from the page cache."""
    for group in _control_groups("memory"):
        if (limit := read_or_empty(group / "memory.max") or read_or_empty(group / "memory.limit_in_bytes")).isdecimal():
            used = re.findall(
                r"^(?:anon|shmem|total_rss|total_shmem) (\d+)", read_or_empty(group / "memory.stat"), re.MULTILINE
            )
            yield int(limit), sum(map(int, used))


def read_host_memory() -> HostMemory:
    allowed = memory_bytes()
    free = min(allowed, psutil.virtual_memory().available, *(limit - used for limit, used in _group_memory()))
    return HostMemory(allowed / 2**30, free / 2**30, *memory_limit())


def is_memory_limited() -> bool:
    """Return whether this process may use less than the machine's physical memory."""
    return bool(memory_bytes() < psutil.virtual_memory().total)


def memory_limit() -> tuple[str, str]:
    """Return what limits this process's host memory, and the action that raises the limit."""
    if _slurm_number("JOB_ID"):
        option = "--mem-per-gpu" if _slurm_number("MEM_PER_GPU") else "--mem"  # Slurm rejects a job that has both.
        return "Slurm's allocation", f"request more with Slurm's {option}"
    if is_memory_limited():
        return "the container's limit", "raise the container's memory limit"
    if is_wsl():
        return "WSL2's limit", "raise `memory` in Windows' .wslconfig and run `wsl --shutdown`"
    return "the machine's RAM", "use a machine with more RAM"


def _control_groups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's control group and of its ancestors, whose limits all apply."""
    for line in read_or_empty(_OWN_GROUPS).splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):  # Version 2 names no controllers.
            root = _GROUP_ROOT / controller if controllers else _GROUP_ROOT
            group = PurePosixPath(path.lstrip("/"))
            yield from (root / folder for folder in (group, *group.parents))


def _slurm_number(name: str) -> int:
    value = os.environ.get(f"SLURM_{name}", "")
    return int(value) if value.isdecimal() else 0


def read_or_empty(file: Path) -> str:
    try:
        return file.read_text().strip()
    except OSError:
        return ""
