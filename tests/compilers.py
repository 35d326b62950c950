"""A fixture for tests that compile blocks. On a CPU, the graphs run without Inductor, which would take minutes."""

from __future__ import annotations

import logging

import pytest
import torch
from torch._dynamo.utils import counters

from magicid.models.backbones import compiling
from tests.tiny_models import DEVICE


@pytest.fixture(autouse=True)
def fresh_compiler(monkeypatch):
    torch.compiler.reset()
    counters.clear()
    # pytest's handlers would make torch format every graph for its structured log.
    monkeypatch.setattr("torch._logging._internal.trace_log", logging.Logger("without handlers"))
    if DEVICE.type == "cpu":
        monkeypatch.setattr(compiling, "COMPILER", "aot_eager")
