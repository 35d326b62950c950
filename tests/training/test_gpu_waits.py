"""On CUDA, an SFT step waits for the GPU once."""

from __future__ import annotations

import warnings

import pytest
import torch

from magicid.models.backbones import compiling
from tests.tiny_models import DEVICE
from tests.training.tiny_people import MODELS, TinyTrainer

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(DEVICE.type != "cuda", reason="this test needs a GPU with CUDA")]


@pytest.fixture(autouse=True)
def without_inductor(monkeypatch):
    """test_compiled_training.py runs the graphs with Inductor's kernels."""
    torch.compiler.reset()
    monkeypatch.setattr(compiling, "COMPILER", "aot_eager")


@pytest.mark.parametrize("compile", [False, True])
@pytest.mark.parametrize("name", MODELS)
def test_an_sft_step_waits_for_the_gpu_once(folders, name, compile):
    trainer = TinyTrainer(name, folders, backbone__compile=compile, trainer__precision="bfloat16")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")

        def count_only_the_fifth_step(done):
            torch.cuda.set_sync_debug_mode("warn" if done == 4 else "default")

        trainer.sft(5, [(4, 6)], on_step=count_only_the_fifth_step)
    waits = [f"{each.filename}:{each.lineno}" for each in caught if "synchronizing CUDA operation" in str(each.message)]
    assert len(waits) == 1, waits
