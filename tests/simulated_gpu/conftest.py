"""Make the simulated GPU the device of every test marked `gpu` in this process.

pytest loads this file only when this directory is named on the command line: see `collect_ignore` in ../conftest.py.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from tests import tiny_models
from tests.models.backbones.conftest import folders  # noqa: F401 (pytest finds fixtures by name)
from tests.simulated_gpu.device import DEVICE, allocated_bytes, set_memory_limit

tiny_models.DEVICE = DEVICE
tiny_models.ROUNDING = tiny_models.GPU_ROUNDING
torch.cuda.memory_allocated = allocated_bytes

UNSUPPORTED = {
    "test_compiled_blocks": "torch.compile does not support the simulated GPU",
    "[flex]": "FlexAttention does not support the simulated GPU",
    "test_a_process_group": "the test's child process has no simulated GPU",
}
"""Parts of test names, with the reason for skipping them. The other test targets run them on the CPU."""


@pytest.hookimpl(tryfirst=True)  # The markers must be there before `-m` selects tests.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.parent == Path(__file__).parent:
            item.add_marker("gpu")
        for name_part, reason in UNSUPPORTED.items():
            if name_part in item.name:
                item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture(autouse=True)
def remove_memory_limit():
    yield
    set_memory_limit(None)


@pytest.fixture
def deepspeed_on_device(monkeypatch):
    """Make DeepSpeed's CPU accelerator place its tensors on the simulated GPU. It uses no CUDA streams and no NCCL."""
    from deepspeed.accelerator import get_accelerator

    accelerator = get_accelerator()
    monkeypatch.setattr(accelerator, "device_name", lambda index=None: DEVICE.type if index is None else str(DEVICE))
    monkeypatch.setattr(accelerator, "current_device_name", lambda: str(DEVICE))
    monkeypatch.setattr(accelerator, "on_accelerator", lambda tensor: tensor.device == DEVICE)
    # ZeRO stage 3 replaces this function for the rest of the process. monkeypatch restores it for later tests.
    monkeypatch.setattr(torch.nn.functional, "linear", torch.nn.functional.linear)
