"""What both training loops share: start or resume, agree over workers, log, checkpoint."""

from __future__ import annotations

import math
import pickle
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

import torch
from torch import Tensor

from magicid import recipe
from magicid.backbones.base import TextEmbeddings, VideoBackbone, add_noise, velocity_target
from magicid.errors import NonFiniteLossError, TrainingError, described
from magicid.training.checkpoint import Checkpoint, CheckpointStore, ReferenceErrors
from magicid.training.engine import Engine
from magicid.training.lora import LoraState
from magicid.training.loss import velocity_error
from magicid.training.pairs import Visit, by_shape, rank_slice

LogRow = dict[str, float]
T = TypeVar("T")


@dataclass(frozen=True)
class TrainingResult:
    """The trained LoRA (PEFT names, float32, CPU), steps done, and the log rows of all of them."""

    lora_state: LoraState
    steps: int
    history: list[LogRow]


def noise_levels(trainer: recipe.Trainer) -> dict[str, object]:
    """What decides the noise levels of a training, for the hash of its settings: a range only where there is one."""
    whole = trainer.noise_range == (0.0, 1.0)
    return {"shift": trainer.shift} | ({} if whole else {"noise_range": trainer.noise_range})


@dataclass
class Progress:
    """The bookkeeping of one training, on every worker alike."""

    engine: Engine
    checkpoints: CheckpointStore | None
    trainer: recipe.Trainer
    seed: int
    settings_sha256: str
    reference_sha256: str = ""
    reference_errors: ReferenceErrors = field(default_factory=dict)
    history: list[LogRow] = field(default_factory=list)

    def begin(self, start: LoraState | None, *, learning_rate: float, weight_decay: float, max_grad_norm: float) -> int:
        """Set the engine to the newest checkpoint, or to `start` (None: a fresh LoRA); returns the steps done.

        Raises:
            ReferenceMovedError, TrainingError: see `CheckpointStore.resume`; on all workers together.
        """
        found: Checkpoint | None = self.engine.from_first(self.together(self._resume))
        self.engine.reset(
            found.lora if found else start,
            found.adam if found else None,
            learning_rate=learning_rate,
            weight_decay=weight_decay,
            max_grad_norm=max_grad_norm,
            seed=self.seed,
        )
        if found:
            self.reference_errors, self.history = dict(found.reference_errors), list(found.history)
        return found.step if found else 0

    def _resume(self) -> Checkpoint | None:
        if self.engine.rank != 0 or self.checkpoints is None:
            return None
        return self.checkpoints.resume(self.reference_sha256, self.settings_sha256)

    def together(self, call: Callable[[], T]) -> T:
        """Call on every worker; an error of one is raised on all, so that none waits for a worker that has left.

        `call` must not need the other workers before it fails. With one worker it is a plain call.

        Raises:
            Exception: of the first worker that has one; a TrainingError with its text where it cannot be sent.
        """
        if self.engine.world_size == 1:
            return call()
        value, problem = None, None
        try:
            value = call()
        except Exception as error:
            problem = error
        try:
            for found in self.engine.gather(problem and _sendable(problem)):
                if found is not None:
                    raise found from problem
        finally:
            found = problem = None  # Otherwise the error and this frame form a cycle that keeps the call's tensors.
        return value  # type: ignore[return-value]  # no worker has a problem, so there is a value

    def shares(self, visits: Sequence[Visit], shape: Callable[[Visit], object]) -> list[list[tuple[Visit, float]]]:
        """This worker's micro-batches of a step with weights (`rank_slice`), each of one shape; of one visit where
        memory is short, which is when activations are checkpointed.

        Shapes are told apart before workers take their shares, so that all have equally many micro-batches.
        """
        if self.trainer.gradient_checkpointing:
            return [[visit] for visit in rank_slice(visits, self.engine.rank, self.engine.world_size)]
        return [rank_slice(group, self.engine.rank, self.engine.world_size) for group in by_shape(visits, shape)]

    def agree(self, means: Tensor, step: int) -> Tensor:
        """Sum every worker's part of the step's means; all workers raise together when anything is not finite.

        Raises:
            NonFiniteLossError: a loss or gradient is NaN or infinite; the step is not taken.
        """
        whole = torch.cat([means, torch.tensor([0.0 if self.engine.finite() else math.nan], dtype=means.dtype)])
        whole = self.engine.sum_over_workers(whole)
        if not bool(torch.isfinite(whole).all()):
            self.engine.discard()
            raise NonFiniteLossError(
                f"the loss or its gradient is not finite at step {step}",
                "lower the learning rate or beta of this stage; the last checkpoint before it is kept",
            )
        return whole[:-1]

    def after_step(self, done: int, total: int, row: LogRow, on_log: Callable[[LogRow], None]) -> None:
        """Log and checkpoint when due; the last step always is."""
        last = done == total
        if done % self.trainer.log_every == 0 or last:
            self.history.append({"step": float(done), **row})
            row = self.history[-1]
            self.together(lambda: on_log(row) if self.engine.rank == 0 else None)
        if self.checkpoints is not None and (done % self.trainer.checkpoint_every == 0 or last):
            self._save(self.checkpoints, done)

    def _save(self, checkpoints: CheckpointStore, step: int) -> None:
        for found in self.engine.gather(self.reference_errors):  # each worker kept those of its own pairs
            self.reference_errors = {**found, **self.reference_errors}
        checkpoint = Checkpoint(
            step=step,
            lora=self.engine.lora_state(),
            adam=self.engine.adam_state(),
            reference_sha256=self.reference_sha256,
            settings_sha256=self.settings_sha256,
            seed=self.seed,
            reference_errors=self.reference_errors,
            history=self.history,
        )
        self.together(lambda: checkpoints.save(checkpoint) if self.engine.rank == 0 else None)

    def result(self, steps: int) -> TrainingResult:
        """The end state."""
        return TrainingResult(self.engine.lora_state(), steps, self.history)


def _sendable(error: Exception) -> Exception:
    """The error, or one with its text where pickling would lose it."""
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:
        return TrainingError(described(error), "see the logs of the workers")
    return error


def velocity_errors(
    engine: Engine,
    backbone: VideoBackbone,
    clean: Tensor,
    noise: Tensor,
    sigma: Tensor,
    text: TextEmbeddings,
    guidance_scale: float,
) -> Tensor:
    """Error (B,) of the velocity predicted for clean latents under this noise, both (B, C, F, H, W)."""
    with engine.autocast():
        velocity = backbone.predict_velocity(add_noise(clean, noise, sigma), sigma, text, guidance_scale)
    return velocity_error(velocity, velocity_target(clean, noise))


def to_device(text: TextEmbeddings, device: torch.device) -> TextEmbeddings:
    """Text embeddings on a device."""
    return {name: tensor.to(device) for name, tensor in text.items()}
