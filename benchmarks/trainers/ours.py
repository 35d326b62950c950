"""magicid's training steps, as `train_sft` and `optimize` run them after a batch is loaded."""

from __future__ import annotations

import torch
from torch.nn.utils import vector_to_parameters
from trainers.trainer import BETA, LEARNING_RATE, MAX_GRAD_NORM, WEIGHT_DECAY, Stage

from magicid.models.backbones.base import add_noise, velocity_target
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.training.checkpoint import ReferenceErrors
from magicid.training.engines import create_engine
from magicid.training.lora import LoraState, initial_state
from magicid.training.loss import velocity_error
from magicid.training.losses.preference import PairBatch, accumulate_pair_gradients, reference_errors
from magicid.training.pairs import generator


class Magicid:
    """Runs magicid's training engine with plain PyTorch.

    Attributes:
        lora: The initial LoRA weights. The B matrices are non-zero so that the policy differs from the base model.
        reference_cache: The reference model's errors, keyed by pair and noise draw. When it is empty, an HPO step has
            to run the reference model.
    """

    def __init__(self, backbone: RandomBackbone) -> None:
        self.backbone = backbone
        self.reference_cache: ReferenceErrors = {}
        self.hpo = backbone.recipe.hpo.model_copy(update={"beta": BETA})
        self.engine = create_engine(
            backbone.transformer,
            backbone.lora_target_modules(),
            backbone.recipe.lora,
            backbone.recipe.trainer,
            kind="torch",
            device="cpu",
        )
        base = initial_state(self.engine.shapes, 0)
        self.lora = {
            name: tensor if ".lora_A." in name else 0.02 * torch.randn(tensor.shape, generator=generator(1, name))
            for name, tensor in base.items()
        }
        self.engine.set_reference(base)
        self.engine.reset(
            self.lora, learning_rate=LEARNING_RATE, weight_decay=WEIGHT_DECAY, max_grad_norm=MAX_GRAD_NORM
        )

    def gradients(self, stage: Stage, batch: PairBatch) -> LoraState:
        """Return the LoRA gradients of one step, without updating the weights."""
        self._backward(stage, batch)
        gradients_by_name = {name: torch.empty(shape) for name, shape in self.engine.shapes.items()}
        vector_to_parameters(self.engine.mean_gradient(), gradients_by_name.values())
        self.engine.zero_grad()
        return gradients_by_name

    def step(self, stage: Stage, batch: PairBatch) -> None:
        """Run one training step, including the optimizer update."""
        self._backward(stage, batch)
        self.engine.step()

    def _backward(self, stage: Stage, batch: PairBatch) -> None:
        engine = self.engine
        backbone = self.backbone
        guidance = 1.0  # Wan has no embedded guidance
        if stage == "sft":
            noisy = add_noise(batch.winner, batch.noise, batch.sigma)
            velocity = backbone.predict_velocity(noisy, batch.sigma, batch.text, guidance)
            engine.backward(velocity_error(velocity, velocity_target(batch.winner, batch.noise)).mean())
        else:
            apart = backbone.recipe.trainer.gradient_checkpointing
            errors = reference_errors(engine, backbone, batch, guidance, self.reference_cache, short_of_memory=apart)
            accumulate_pair_gradients(engine, backbone, batch, errors, self.hpo, guidance, short_of_memory=apart)
