"""Whether this machine's GPU is fit for magicid: `python -m tests.gpu`, with any Python that has what is NEEDED.

The tests marked `gpu`, on one card, without downloads. `magicid rehearse` then tells how fast it is.
"""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec
from pathlib import Path

NEEDED = """
    torch diffusers transformers peft sentencepiece onnx pyarrow fsspec pydantic tenacity filelock tomli_w typer rich
    pytest
"""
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


def gpu_test_files() -> list[str]:
    """Return the files with tests marked `gpu`, except those that need the simulated GPU."""
    files = [file for file in sorted(Path("tests").rglob("test_*.py")) if "simulated_gpu" not in file.parts]
    return [str(file) for file in files if "pytest.mark.gpu" in file.read_text()]


def arguments() -> list[str]:
    """Return pytest's arguments. They leave out the conftest.py files, which need Ray and the endpoint's packages."""
    plugins = ["-p", "tests.backbones.conftest", "-p", "tests.timing"]
    return ["--noconftest", *plugins, "-m", "gpu", "-rs", *gpu_test_files()]


if __name__ == "__main__":
    os.environ["HF_HUB_OFFLINE"] = "1"
    if problem := unfit():
        sys.exit(f"This machine is not fit: {problem}.")
    import pytest

    sys.exit(pytest.main([*arguments(), *sys.argv[1:]]))
