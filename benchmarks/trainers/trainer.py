"""The base class of the baseline trainers, and the initial weights that all compared trainers share."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import torch
from peft import LoraConfig
from torch import Tensor, nn

from magicid.training import lora
from magicid.training.lora import LoraState
from magicid.training.losses.preference import PairBatch

Stage = Literal["sft", "hpo"]

BETA = 500.0
LEARNING_RATE = 1e-5
WEIGHT_DECAY = 1e-4
MAX_GRAD_NORM = 1.0


@dataclass(frozen=True)
class Start:
    """The initial state of every trainer: a Wan transformer with a LoRA.

    Attributes:
        configuration: The transformer's diffusers config.
        weights: The transformer's state dict.
        lora: The LoRA weights, with keys such as `blocks.0.attn1.to_q.lora_A.weight`.
        rank: The LoRA rank, which is also used as alpha.
        targets: A regular expression for PEFT's `target_modules`.
    """

    configuration: Mapping[str, Any]
    weights: dict[str, Tensor]
    lora: LoraState
    rank: int
    targets: str


class Trainer:
    """Base class for baseline trainers. A subclass defines the loss, which this class minimises with AdamW.

    SFT trains on the batch's winning clips. HPO uses the model without its LoRA as the reference.

    Args:
        parameters: The LoRA parameters, with the same keys as `Start.lora`. They are initialized from it.
    """

    name: str

    def __init__(self, start: Start, parameters: dict[str, nn.Parameter]) -> None:
        if parameters.keys() != start.lora.keys():
            raise SystemExit(
                f"{self.name} applies its LoRA to different layers: {min(parameters.keys() ^ start.lora.keys())}"
            )
        self.parameters = parameters
        with torch.no_grad():
            for name, parameter in parameters.items():
                parameter.copy_(start.lora[name])
        self.optimizer = torch.optim.AdamW(parameters.values(), lr=LEARNING_RATE, weight_decay=WEIGHT_DECAY)

    def loss(self, stage: Stage, batch: PairBatch) -> Tensor:
        """Compute the loss of one training step."""
        raise NotImplementedError

    def gradients(self, stage: Stage, batch: PairBatch) -> LoraState:
        """Return the LoRA gradients of one step, without updating the weights."""
        self.loss(stage, batch).backward()
        gradients_by_name = {name: parameter.grad for name, parameter in self.parameters.items()}
        self.optimizer.zero_grad()
        return gradients_by_name

    def step(self, stage: Stage, batch: PairBatch) -> None:
        """Run one training step, including the optimizer update."""
        self.loss(stage, batch).backward()
        torch.nn.utils.clip_grad_norm_(self.parameters.values(), MAX_GRAD_NORM)
        self.optimizer.step()
        self.optimizer.zero_grad()


def add_lora(transformer: Any, start: Start) -> dict[str, nn.Parameter]:
    """Load the initial weights into a diffusers transformer, attach a LoRA and return the LoRA's parameters."""
    transformer.load_state_dict(start.weights, assign=True)
    transformer.requires_grad_(False)
    transformer.add_adapter(LoraConfig(r=start.rank, lora_alpha=start.rank, target_modules=start.targets), "default")
    return lora.parameters(transformer, "default")
