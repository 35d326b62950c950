"""Finds this machine's GPUs with `nvidia-smi`, which needs neither torch nor a CUDA context."""

from __future__ import annotations

import csv
import os
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass

from magicid.errors import MagicIDError
from magicid.recipe import Recipe

_DRIVER_GIB = 0.5  # nvidia-smi's total includes what the driver reserves for itself
_BFLOAT16_CAPABILITY = 8.0  # Ampere. On older GPUs torch emulates bfloat16 slowly, or has no kernels at all.


@dataclass(frozen=True)
class Gpu:
    """One physical GPU.

    Attributes:
        gib: memory that processes can use, in GiB. It is 0 if nvidia-smi cannot report it, as for a MIG slice in a
            container or for the GB10.
        capability: CUDA compute capability, such as 8.9.
    """

    name: str
    gib: float
    capability: float


def local_gpus() -> list[Gpu]:
    """Return this machine's NVIDIA GPUs, limited to CUDA_VISIBLE_DEVICES if it is set.

    Return [] if nvidia-smi fails.
    """
    command = ["nvidia-smi", "--query-gpu=name,memory.total,compute_cap", "--format=csv,noheader,nounits"]
    if visible := os.environ.get("CUDA_VISIBLE_DEVICES"):
        command.append(f"--id={visible}")
    try:
        output = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True).stdout
        return [
            Gpu(name, round(float(mib) / 1024 - _DRIVER_GIB, 1) if mib[:1].isdigit() else 0.0, float(capability))
            for name, mib, capability in csv.reader(output.splitlines(), skipinitialspace=True)
        ]
    except (OSError, ValueError, subprocess.SubprocessError):
        return []


def usable_gib(recipe: Recipe, gpus: Sequence[Gpu], *, trains: bool = True) -> float:
    """Return the GPU memory to plan for, in GiB.

    This is the recipe's `memory.gpu_gib` if it is set, and otherwise the memory of the smallest GPU. It is 0 if neither
    is known.

    Raises:
        MagicIDError: the recipe computes in bfloat16 and one of the GPUs does not support it.
    """
    for gpu in gpus:
        check_generation(recipe, gpu, trains=trains)
    return recipe.memory.gpu_gib or min((gpu.gib for gpu in gpus), default=0.0)


def check_generation(recipe: Recipe, gpu: Gpu, *, trains: bool = True) -> None:
    """Check that a GPU's architecture is recent enough for the precision in which the recipe computes.

    Args:
        trains: whether the GPU is also used for training, in which case `trainer.precision` is checked too.

    Raises:
        MagicIDError: the recipe computes in bfloat16 and the GPU does not support it.
    """
    in_bfloat16 = recipe.backbone.dtype == "bfloat16" or (trains and recipe.trainer.precision == "bfloat16")
    if in_bfloat16 and gpu.capability < _BFLOAT16_CAPABILITY:
        raise MagicIDError(
            f"recipe {recipe.name} computes in bfloat16, which the {gpu.name} (compute capability {gpu.capability}) "
            "does not support",
            "use an Ampere or newer GPU, such as an A10G, L4 or A100; this one runs only demo and face-world",
        )
