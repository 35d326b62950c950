"""Describes what this process may use of its machine: the NVIDIA driver, the GPUs, the CPUs and the host memory.

Nothing here imports torch or creates a CUDA context.
"""

from __future__ import annotations

import csv
import glob
import importlib.util
import os
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path

from magicid.utils._process_limits import cpus as cpus
from magicid.utils._process_limits import is_memory_limited as is_memory_limited
from magicid.utils._process_limits import (
    is_wsl,
    memory_bytes,
    memory_limit,
    read_or_empty,
)

_DEVICE_FILES = "/dev/nvidia[0-9]*"
_WSL_NVIDIA_SMI = "/usr/lib/wsl/lib/nvidia-smi"  # An SSH login or a service does not have it on the PATH.
_GPU_FIELDS = "name,memory.total,compute_cap,memory.used,driver_version"
_DRIVER_GIB = 0.5  # nvidia-smi's total includes what the driver reserves for itself.
_MINIMUM_DRIVERS = {11: 450, 12: 525, 13: 580}  # by CUDA's major version, within which drivers are compatible


@dataclass(frozen=True)
class Gpu:
    """One physical GPU.

    Attributes:
        gib: memory that processes can use, in GiB. It is 0 if nvidia-smi cannot report it, as for a MIG slice in a
            container or for the GB10.
        capability: CUDA compute capability, such as 8.9.
        used_gib: the part of `gib` that other programs hold, or 0 if that is unknown.
        driver: the driver's version, such as "580.95.05", or "" if it is unknown.
        host_gib: the machine's host memory divided among its GPUs, or 0 if that is unknown.
    """

    name: str
    gib: float
    capability: float
    used_gib: float = 0.0
    driver: str = ""
    host_gib: float = field(default=0.0, compare=False)

    @property
    def free_gib(self) -> float:
        """The memory that other programs leave. It is 0 only if the GPU's memory is unknown."""
        return self.gib and max(0.1, round(self.gib - self.used_gib, 1))


def gib_for_processes(total_mib: float) -> float:
    """Return the GiB that processes can use of a GPU for which nvidia-smi reports this total."""
    return round(total_mib / 1024 - _DRIVER_GIB, 1)


def gpus_are_hidden() -> bool:
    """Return whether CUDA_VISIBLE_DEVICES tells this process to use no GPU."""
    return os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1", "NoDevFiles")  # Slurm may set the last value.


def gpu_numbers_may_differ() -> bool:
    """Return whether the numbers in CUDA_VISIBLE_DEVICES may mean other GPUs to CUDA than to `local_gpus`."""
    has_numbers = os.environ.get("CUDA_VISIBLE_DEVICES", "")[:1].isdecimal()
    return has_numbers and os.environ.get("CUDA_DEVICE_ORDER") != "PCI_BUS_ID"


def local_gpus() -> list[Gpu]:
    """Return this machine's NVIDIA GPUs, limited to CUDA_VISIBLE_DEVICES if it is set, or [] if nvidia-smi fails."""
    if gpus_are_hidden():
        return []
    program = shutil.which("nvidia-smi") or _WSL_NVIDIA_SMI
    command = [program, f"--query-gpu={_GPU_FIELDS}", "--format=csv,noheader,nounits"]
    if visible := os.environ.get("CUDA_VISIBLE_DEVICES"):
        command.append(f"--id={visible}")
    try:
        output = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True).stdout
        gpus = [_parse_gpu(*row) for row in csv.reader(output.splitlines(), skipinitialspace=True)]
    except OSError, TypeError, ValueError, subprocess.SubprocessError:
        return []
    return [replace(gpu, host_gib=memory_bytes() / 2**30 / len(gpus)) for gpu in gpus]


def _parse_gpu(name: str, total_mib: str, capability: str, used_mib: str = "", driver: str = "") -> Gpu:
    # Once this process has used CUDA, the figure includes its own cache, which it can reuse.
    includes_own_memory = getattr(sys.modules.get("torch.cuda"), "is_initialized", lambda: False)()
    return Gpu(
        name,
        gib_for_processes(float(total_mib)) if total_mib[:1].isdigit() else 0.0,
        float(capability),
        round(float(used_mib) / 1024, 1) if used_mib[:1].isdigit() and not includes_own_memory else 0.0,
        driver if driver[:1].isdigit() else "",
    )


def has_nvidia_device() -> bool:
    """Return whether the system gives this process an NVIDIA GPU, even if its driver does not work."""
    if is_wsl():  # WSL2 has one device file for the GPUs of all vendors.
        return bool(local_gpus())
    return not gpus_are_hidden() and any(os.access(file, os.R_OK) for file in glob.glob(_DEVICE_FILES))


def torch_cuda_version() -> str:
    """Return the CUDA version of the installed torch, such as "13.2", or "" if it was built without CUDA."""
    spec = importlib.util.find_spec("torch")
    source = read_or_empty(Path(spec.origin).with_name("version.py")) if spec and spec.origin else ""
    found = re.search(r"^cuda\b.*= ['\"]([\d.]+)", source, re.MULTILINE)
    return found[1] if found else ""


def minimum_driver(cuda_version: str = "") -> int:
    """Return the oldest NVIDIA driver for a CUDA version, by default the installed torch's; 0 without CUDA."""
    major = int((cuda_version or torch_cuda_version() or "0").partition(".")[0])
    return max((driver for cuda, driver in _MINIMUM_DRIVERS.items() if cuda <= major), default=0)


def more_memory_advice() -> str:
    """Return the action that gives this process more host memory."""
    return memory_limit()[1]
