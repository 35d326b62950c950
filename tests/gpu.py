"""Whether this machine's GPU is fit for magicid: `python -m tests.gpu`, with any Python that has what is NEEDED.

The tests marked `gpu`, on one card, without downloads. `magicid rehearse` then tells how fast it is. On a machine with
two GPUs and the whole development environment, the tests marked `two_gpus` also train and serve over NCCL.
"""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

NEEDED = """
    torch diffusers transformers peft sentencepiece onnx pyarrow fsspec pydantic tenacity filelock tomli_w typer rich
    ftfy pytest
"""
NEEDED_FOR_TWO = "ray deepspeed sqlalchemy hypothesis xdist"
MEMORY = 4  # GiB


def unfit() -> str:
    """Why the tests cannot run; "" where they can."""
    missing = [name for name in NEEDED.split() if find_spec(name) is None]
    if missing:
        return f"{sys.executable} lacks {', '.join(missing)}"
    import torch

    if not torch.version.cuda:
        return f"torch {torch.__version__} is a build without CUDA"
    try:
        torch.ones(1, device="cuda").sum().item()  # a driver that is too old, or a card that this build leaves out
        free = torch.cuda.mem_get_info()[0] / 2**30
    except RuntimeError as error:
        return f"torch {torch.__version__} cannot use a GPU here: {str(error).splitlines()[0].rstrip('.')}"
    name = torch.cuda.get_device_name()
    if torch.cuda.get_device_capability() < (8, 0):
        return f"the {name} cannot compute in bfloat16, as all recipes do: take an A100 or a newer card"
    return f"the {name} has {free:.1f} GiB free, and the tests need {MEMORY}" if free < MEMORY else ""


def gpu_test_files(marker: str = "gpu") -> list[str]:
    """Return the files whose tests have this marker, except those that need the simulated GPU."""
    files = [file for file in sorted(Path("tests").rglob("test_*.py")) if "simulated_gpu" not in file.parts]
    return [str(file) for file in files if f"pytest.mark.{marker}" in file.read_text()]


def arguments() -> list[str]:
    """Return pytest's arguments. They leave out the conftest.py files, which need Ray and the endpoint's packages."""
    plugins = ["-p", "tests.models.backbones.conftest", "-p", "tests.timing"]
    return ["--noconftest", *plugins, "-m", "gpu", "-rs", *gpu_test_files()]


def run_on_two_gpus(options: list[str]) -> int:
    """Run the tests marked `two_gpus` and return pytest's exit code, or print why they cannot run and return 0."""
    import torch

    missing = [name for name in NEEDED_FOR_TWO.split() if find_spec(name) is None]
    if torch.cuda.device_count() < 2:
        missing = ["a second GPU"]
    if missing:
        print(f"Skipping the tests over NCCL, which need {', '.join(missing)}.")
        return 0
    return subprocess.call([sys.executable, "-m", "pytest", "-m", "two_gpus", *gpu_test_files("two_gpus"), *options])


if __name__ == "__main__":
    os.environ["HF_HUB_OFFLINE"] = "1"
    if problem := unfit():
        sys.exit(f"This machine is not fit: {problem}.")
    import pytest

    sys.exit(pytest.main([*arguments(), *sys.argv[1:]]) or run_on_two_gpus(sys.argv[1:]))
