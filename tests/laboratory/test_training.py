"""Tests the laboratory's in-memory trainer on a tiny transformer."""

from __future__ import annotations

import torch

from magicid import recipe
from magicid.laboratory.training import Trainer, stacked
from magicid.training.engines import create_engine
from tests.training.tiny_backbone import (
    LORA,
    SHAPE,
    MemoryPairs,
    TinyBackbone,
    followed,
    hpo_settings,
    tiny_text,
    trainer_settings,
)

SFT = recipe.Sft.model_validate({"learning_rate": 1e-2, "batch_size": 2})
CLIPS, TEXTS = torch.randn(3, *SHAPE, generator=torch.Generator().manual_seed(0)), [tiny_text(c) for c in "abc"]


def make_trainer(messages: list[str]) -> Trainer:
    backbone = TinyBackbone()
    settings = recipe.load("face-world").model_copy(update={"trainer": trainer_settings()})
    modules = backbone.lora_target_modules()
    engine = create_engine(backbone.transformer, modules, LORA, settings.trainer, kind="torch", device="cpu")
    return Trainer(engine, backbone, settings, messages.append)


def test_people_are_trained_independently_with_sft_and_hpo() -> None:
    messages: list[str] = []
    trainer = make_trainer(messages)
    ann = trainer.sft("ann", CLIPS, TEXTS, SFT, [1, 3])
    bob = trainer.sft("bob", CLIPS, TEXTS, SFT, [3])
    again = trainer.sft("ann", CLIPS, TEXTS, SFT, [1, 3])
    assert [*ann] == [1, 3]
    stack = stacked([ann[3], bob[3]])
    for name, tensor in ann[3].items():
        assert torch.equal(again[3][name], tensor), "the previous person must not affect the result"
        assert torch.equal(stack[name][0], tensor)
    assert any(not torch.equal(ann[1][name], ann[3][name]) for name in ann[3])
    pairs = MemoryPairs()
    data = {pair_id: pairs[pair_id] for pair_id in pairs.kinds}
    trainer.hpo("hpo of ann", ann[3], data, followed(), hpo_settings(), [1])
    assert messages[0].startswith("ann: loss ")
    assert messages[-1] == "hpo of ann: loss 0.6931 after 1 steps", "ln 2, as the policy equals the reference"


def test_the_face_identity_loss_alone_raises_the_likeness() -> None:
    messages: list[str] = []
    trainer = make_trainer(messages)
    start = trainer.sft("ann", CLIPS, TEXTS, SFT, [1])[1]
    for steps in (1, 8):
        trainer.follow("ann", start, followed(), hpo_settings(steps=steps, likeness=30.0, hold=0.1, learning_rate=3e-2))
    first, last = (float(line.split()[2]) for line in messages[1:])
    assert messages[1].startswith("ann: likeness ")
    assert last > first + 0.1
