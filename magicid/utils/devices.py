"""Chooses the torch device, says why a GPU cannot be used, and configures CUDA's allocator."""

from __future__ import annotations

import logging
import os
import re
import sys

from magicid.errors import MagicIDError
from magicid.utils import machine
from magicid.utils._amd import has_amd_device

CPU_ADVICE = "to use the CPU instead, set CUDA_VISIBLE_DEVICES=''"
_ALLOCATOR_VARIABLES = ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF")  # Older versions read only the first.
_EXPANDABLE = "expandable_segments:True"
_VIRTUAL_GPU = re.compile(r"^GRID |-\d+[ABCQ]$")  # such as "NVIDIA A10-24Q"
_JETSON_FILE = "/etc/nv_tegra_release"
_log = logging.getLogger(__name__)


def device_name(name: str = "auto") -> str:
    """Resolve `auto` to `cuda` if torch can use a GPU and to `cpu` otherwise. Other names are returned unchanged.

    For a CUDA device, this also calls `configure_allocator`. If `auto` leaves a GPU unused because torch was built
    without support for it, a warning is logged.

    Raises:
        MagicIDError: the machine's NVIDIA driver is too old or does not work.
    """
    if name != "auto" and not name.startswith("cuda"):
        return name
    import torch  # takes seconds, which a command that names another device need not wait for

    if torch.cuda.is_available():
        configure_allocator()
        return "cuda" if name == "auto" else name
    if (name != "auto" or machine.torch_cuda_version()) and (error := cuda_error()):
        raise MagicIDError(error.problem, f"{error.action}; {CPU_ADVICE}")
    if name != "auto":
        return name
    has_other_gpu = has_amd_device() or torch.backends.mps.is_available()
    if not machine.gpus_are_hidden() and (has_other_gpu or machine.has_nvidia_device() or machine.local_gpus()):
        _log.warning("torch %s cannot use this machine's GPU through CUDA, so the CPU is used", torch.__version__)
    return "cpu"


def cuda_error() -> MagicIDError | None:
    """Return why torch cannot use this machine's NVIDIA GPU, or None if it can or if there is no such GPU."""
    cuda = machine.torch_cuda_version()
    minimum = machine.minimum_driver()
    driver = next((gpu.driver for gpu in machine.local_gpus()), "")
    is_too_old = bool(driver) and int(driver.partition(".")[0]) < minimum
    if not (is_too_old or machine.has_nvidia_device()):
        return None
    import torch

    if torch.cuda.is_available():  # NVIDIA's forward-compatibility package can make an old driver work.
        return None
    if is_too_old:
        runs_cuda_12 = int(driver.partition(".")[0]) >= machine.minimum_driver("12")
        otherwise = "install a CUDA 12 build of torch (docs/install.md)" if runs_cuda_12 else "use another machine"
        return MagicIDError(
            f"the NVIDIA driver is {driver}, but the installed torch (CUDA {cuda}) needs {minimum} or later",
            f"update the driver{' in Windows' if machine.is_wsl() else ''}, or {otherwise}",
        )
    if not cuda:
        return MagicIDError("the installed torch was built without CUDA", "install a CUDA build of torch")
    return MagicIDError(
        "torch cannot use CUDA, although this machine has an NVIDIA GPU",
        f"check that `nvidia-smi` works and shows driver {minimum} or later, and check CUDA_VISIBLE_DEVICES",
    )


def configure_allocator() -> None:
    """Enable torch's expandable segments against fragmentation, unless the user has configured the allocator.

    Call this before a model is moved to the GPU. The segments need CUDA's virtual memory management on Linux, so they
    stay off under WSL2, on Jetson boards and on virtual GPUs, where it may be missing.
    """
    if any(name in os.environ for name in _ALLOCATOR_VARIABLES) or not machine.torch_cuda_version():
        return
    if sys.platform != "linux" or machine.is_wsl() or os.path.exists(_JETSON_FILE):
        return
    if any(_VIRTUAL_GPU.search(gpu.name) for gpu in machine.local_gpus()):
        return
    import torch

    os.environ[_ALLOCATOR_VARIABLES[0]] = _EXPANDABLE
    # Older versions read the variable at the first allocation, but newer ones may have read it during their import.
    if apply := getattr(torch._C, "_accelerator_setAllocatorSettings", None):
        apply(_EXPANDABLE)
