"""An engine and SFT data for tests of the training loops."""

from __future__ import annotations

import torch
from tiny_backbone import LORA, SHAPE, TinyBackbone, tiny_text, trainer_settings
from torch import Tensor

from magicid import recipe
from magicid.training import lora
from magicid.training.engine import Engine
from magicid.training.engines import create_engine

CLIPS = {f"photo{i}": torch.randn(SHAPE, generator=torch.Generator().manual_seed(i)) for i in range(3)}
TEXTS = {name: tiny_text("a") for name in CLIPS}
SFT = recipe.Sft.model_validate({"steps": 6, "learning_rate": 1e-2, "batch_size": 2})


class Killed(Exception):
    """Simulates the process being killed."""


def make_engine(**changes: object) -> tuple[Engine, TinyBackbone, recipe.Trainer]:
    backbone = TinyBackbone()
    trainer = trainer_settings(**changes)
    engine = create_engine(
        backbone.transformer, backbone.lora_target_modules(), LORA, trainer, kind="torch", device="cpu"
    )
    return engine, backbone, trainer


def kill_at(step: int):
    def hook(done: int) -> None:
        if done == step:
            raise Killed

    return hook


def equal(a: dict[str, Tensor], b: dict[str, Tensor]) -> bool:
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


def reference_of(engine: Engine) -> lora.LoraState:
    state = lora.initial_state(engine.shapes, 5)
    return {name: tensor + 0.05 for name, tensor in state.items()}
