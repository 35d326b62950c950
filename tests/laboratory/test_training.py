"""Tests the trainer with which our experiments (the laboratory) train many people in one process, without Ray.

`sft` fine-tunes on clips, and `hpo` runs preference optimization on pairs. Both return the adapter after each step in
`at`. `follow` trains with the face-identity loss alone, and `followed()` builds that loss's inputs.
"""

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
CLIPS = torch.randn(3, *SHAPE, generator=torch.Generator().manual_seed(0))
TEXTS = [tiny_text(letter) for letter in "abc"]


def make_trainer(messages: list[str]) -> Trainer:
    backbone = TinyBackbone()
    settings = recipe.load("face-world").model_copy(update={"trainer": trainer_settings()})
    modules = backbone.lora_target_modules()
    engine = create_engine(backbone.transformer, modules, LORA, settings.trainer, kind="torch", device="cpu")
    return Trainer(engine, backbone, settings, messages.append)


def test_the_previous_person_does_not_affect_sft() -> None:
    trainer = make_trainer([])
    ann = trainer.sft("ann", CLIPS, TEXTS, SFT, at=[1, 3])
    trainer.sft("bob", CLIPS, TEXTS, SFT, at=[3])
    again = trainer.sft("ann", CLIPS, TEXTS, SFT, at=[1, 3])
    for name, tensor in ann[3].items():
        assert torch.equal(again[3][name], tensor)


def test_sft_returns_a_separate_adapter_for_each_requested_step() -> None:
    ann = make_trainer([]).sft("ann", CLIPS, TEXTS, SFT, at=[1, 3])
    assert [*ann] == [1, 3]
    assert any(not torch.equal(ann[1][name], ann[3][name]) for name in ann[3])


def test_stacked_adapters_keep_their_order() -> None:
    stack = stacked([{"weight": torch.zeros(2)}, {"weight": torch.ones(2)}])
    assert stack["weight"].tolist() == [[0, 0], [1, 1]]


def test_hpo_uses_its_starting_adapter_as_the_reference() -> None:
    messages: list[str] = []
    trainer = make_trainer(messages)
    ann = trainer.sft("ann", CLIPS, TEXTS, SFT, at=[3])
    pairs = MemoryPairs()
    data = {pair_id: pairs[pair_id] for pair_id in pairs.kinds}
    trainer.hpo("hpo of ann", ann[3], data, followed(), hpo_settings(), at=[1])
    assert messages[0].startswith("ann: loss ")
    assert messages[-1] == "hpo of ann: loss 0.6931 after 1 steps", "ln 2, as the policy equals the reference"


def test_the_face_identity_loss_alone_raises_the_likeness() -> None:
    messages: list[str] = []
    trainer = make_trainer(messages)
    start = trainer.sft("ann", CLIPS, TEXTS, SFT, at=[1])[1]
    # `likeness` weights the face-identity loss, and `hold` the loss that keeps the adapter near its start.
    for steps in (1, 8):
        trainer.follow("ann", start, followed(), hpo_settings(steps=steps, likeness=30.0, hold=0.1, learning_rate=3e-2))
    first, last = (float(line.removeprefix("ann: likeness ").split()[0]) for line in messages[1:])
    assert messages[1].startswith("ann: likeness ")
    assert last > first + 0.1
