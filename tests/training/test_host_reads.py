"""A training step reads only a few numbers from its device, because every read makes the GPU run out of queued work."""

from __future__ import annotations

import math
import sys

import pytest
import torch
from tiny_backbone import MemoryPairs, hpo_settings
from tiny_training import CLIPS, SFT, TEXTS, make_engine, reference_of
from torch.overrides import TorchFunctionMode

from magicid.training.sft import train_sft
from tests.training.hpo_round import train_round

GUIDANCE_SCALE = 6.0
READS = {"item", "tolist", "numpy", "cpu", "__bool__", "__float__", "__int__"}


class HostReads(TorchFunctionMode):
    """Records, for each step, the size of every tensor that magicid's code reads."""

    def __init__(self):
        super().__init__()
        self.steps = [[]]

    def __torch_function__(self, function, types, args=(), kwargs=None):
        # The model is on the CPU here, so only the literal "cpu" shows a copy to the host.
        is_copy = function.__name__ == "to" and (args[1:] == ("cpu",) or (kwargs or {}).get("device") == "cpu")
        is_read = function.__name__ in READS or is_copy
        if is_read and sys._getframe(1).f_globals["__name__"].startswith("magicid."):
            self.steps[-1].append(args[0].numel())
        return function(*args, **kwargs or {})

    def next_step(self, _):
        self.steps.append([])


@pytest.mark.parametrize(("stage", "limit"), [("sft", 8), ("hpo", 20)])
def test_a_step_reads_a_few_numbers_and_no_gradient(stage, limit):
    engine, backbone, trainer = make_engine(gradient_checkpointing=True)
    with HostReads() as reads:
        if stage == "sft":
            settings = SFT.model_copy(update={"steps": 2, "batch_size": 1})
            train_sft(engine, backbone, CLIPS, TEXTS, settings, trainer, on_step=reads.next_step)
        else:
            settings = hpo_settings(steps=2, batch_size=1)
            reference = reference_of(engine)
            train_round(
                engine, backbone, MemoryPairs(), reference, settings, trainer, GUIDANCE_SCALE, on_step=reads.next_step
            )
    sizes = reads.steps[1]
    assert len(sizes) <= limit
    assert len(sizes) + len(engine.shapes) > limit, "one read per LoRA tensor must exceed the limit"
    assert max(sizes) < 16, "only losses and other short vectors may be read"


@pytest.mark.parametrize("value", [math.nan, -math.inf, torch.finfo(torch.float32).max])
def test_the_check_on_the_device_finds_a_single_non_finite_gradient(value):
    engine, _, _ = make_engine()
    gradients = torch.ones(sum(map(math.prod, engine.shapes.values())))
    gradients[100] = value
    engine.accumulate(gradients)
    assert engine.read_step(torch.zeros(1)).is_finite == math.isfinite(value)
