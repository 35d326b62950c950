"""Code shared by the SFT and HPO loops: resuming, synchronizing workers, logging and checkpointing."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from statistics import fmean, harmonic_mean

import torch
from torch import Tensor

from magicid import recipe
from magicid.errors import NonFiniteLossError, TrainingError, error_message
from magicid.models.backbones.base import TextEmbeddings, VideoBackbone, add_noise, velocity_target
from magicid.recipe.hashing import Hash
from magicid.training._checkpoint_writer import CheckpointWriter
from magicid.training.checkpoint import Checkpoint, CheckpointStore, ReferenceErrors
from magicid.training.engine import Engine
from magicid.training.lora import LoraState
from magicid.training.loss import velocity_error
from magicid.training.pairs import Visit, group_by_shape, rank_slice
from magicid.video_models.base import TEXT_MASK

LogRow = dict[str, float]
SPEED_COLUMN = "steps_per_second"


@dataclass(frozen=True)
class TrainingResult:
    """The trained LoRA (PEFT names, float32, on the CPU), the number of steps, and all log rows."""

    lora_state: LoraState
    steps: int
    history: list[LogRow]


def hashed_noise_settings(trainer: recipe.Trainer) -> dict[str, object]:
    """Return the noise settings that go into a checkpoint's settings hash."""
    return trainer.hashed(Hash.CHECKPOINT)


@dataclass
class Progress:
    """Tracks one training's checkpoints and log history, and keeps the workers in sync. Every worker has one."""

    engine: Engine
    checkpoints: CheckpointStore | None
    trainer: recipe.Trainer
    seed: int
    settings_sha256: str
    reference_sha256: str = ""
    reference_errors: ReferenceErrors = field(default_factory=dict)
    history: list[LogRow] = field(default_factory=list)
    unlogged: list[LogRow] = field(default_factory=list)  # One row for each step since the last log row.

    def __post_init__(self) -> None:
        self._writer = CheckpointWriter()

    def saving_in_background(self) -> AbstractContextManager[None]:
        """Return a context in which the steps continue while a checkpoint is written. It waits for the last write."""
        return self._writer.in_background()

    def start_or_resume(
        self, start: LoraState | None, *, learning_rate: float, weight_decay: float, max_grad_norm: float
    ) -> int:
        """Load the newest checkpoint into the engine, and return the number of completed steps.

        Without a checkpoint, training starts from `start`, or from a new LoRA if that is None.

        Raises:
            ReferenceMovedError, TrainingError: see `CheckpointStore.resume`. All workers raise the error.
        """
        checkpoint_of_rank_0 = self.run_on_all_ranks(self._load_checkpoint)
        checkpoint: Checkpoint | None = self.engine.broadcast_object(checkpoint_of_rank_0)
        self.engine.reset(
            checkpoint.lora if checkpoint else start,
            checkpoint.adam if checkpoint else None,
            learning_rate=learning_rate,
            weight_decay=weight_decay,
            max_grad_norm=max_grad_norm,
            seed=self.seed,
        )
        if checkpoint:
            self.reference_errors = dict(checkpoint.reference_errors)
            self.history = list(checkpoint.history)
            self.unlogged = list(checkpoint.unlogged)
        return checkpoint.step if checkpoint else 0

    def _load_checkpoint(self) -> Checkpoint | None:
        if self.engine.rank != 0 or self.checkpoints is None:
            return None
        return self.checkpoints.resume(self.reference_sha256, self.settings_sha256)

    def run_on_all_ranks[T](self, call: Callable[[], T]) -> T:
        """Run `call` on every worker. If it fails on any worker, raise the error on all, so that none hangs.

        `call` must not wait for other workers before it fails. With one worker, this is a plain call.

        Raises:
            Exception: the error of the lowest rank that failed. An error that cannot be pickled is replaced by a
                TrainingError with the same text.
        """
        if self.engine.world_size == 1:
            return call()
        value = None
        local_error = None
        try:
            value = call()
        except Exception as error:
            local_error = error
        try:
            for worker_error in self.engine.all_gather_object(local_error and _make_picklable(local_error)):
                if worker_error is not None:
                    raise worker_error from local_error
        finally:
            # Otherwise the error and this frame form a cycle that keeps the call's tensors.
            worker_error = local_error = None
        return value  # type: ignore[return-value]  # no worker has a problem, so there is a value

    def local_micro_batches(
        self, visits: Sequence[Visit], shape: Callable[[Visit], object]
    ) -> list[list[tuple[Visit, float]]]:
        """Split a step's global batch over the workers, and return this worker's micro-batches.

        A micro-batch is a list of (visit, loss weight). A visit names one pair or clip, and `shape` returns the shape
        of its latents. The weight is 1, or 0 for repeats that only pad the batch.

        Visits are grouped by shape before they are divided, so each micro-batch has a single shape and all workers get
        the same number of micro-batches. With gradient checkpointing, each micro-batch holds one visit, to save memory.
        Workers that split the tokens all get the whole batch.
        """
        splits_tokens = self.engine.token_ranks > 1
        rank = 0 if splits_tokens else self.engine.rank
        workers = 1 if splits_tokens else self.engine.world_size
        if self.trainer.gradient_checkpointing:
            return [[visit] for visit in rank_slice(visits, rank, workers)]
        return [rank_slice(group, rank, workers) for group in group_by_shape(visits, shape)]

    def all_reduce_metrics(self, means: Tensor, step: int) -> Tensor:
        """Sum a step's metrics over all workers, and check that the metrics and the gradients are finite.

        `means` is this worker's contribution to each metric's mean over the global batch. The result holds the means.

        Raises:
            NonFiniteLossError: a loss or gradient is NaN or infinite. All workers raise it and discard the step.
        """
        reading = self.engine.read_step(means)
        if not reading.is_finite:
            self.engine.zero_grad()
            raise NonFiniteLossError(
                f"the loss or its gradient is not finite at step {step}",
                "on a GPU, first resume with another attention backend, such as --backbone.attention=_native_flash; "
                "on a CPU, or if the error remains, lower the learning rate or beta of this stage; "
                "the last checkpoint before this step is kept",
            )
        return reading.metrics

    def log_and_checkpoint(self, done: int, total: int, row: LogRow, on_log: Callable[[LogRow], None]) -> None:
        """Record a step's `row`, and log and save a checkpoint when they are due and after the last step.

        A log row holds the means over all steps since the previous one.
        """
        is_last = done == total
        self.unlogged.append(row)
        if done % self.trainer.log_every == 0 or is_last:
            means = {"step": float(done), **_average_rows(self.unlogged)}
            self.history.append(means)
            self.unlogged = []
            self.run_on_all_ranks(lambda: on_log(means) if self.engine.rank == 0 else None)
        if self.checkpoints and (self.checkpoints.saves_last_step if is_last else self._is_checkpoint_due(done)):
            self._save_checkpoint(self.checkpoints, done, is_last=is_last)

    def _is_checkpoint_due(self, done: int) -> bool:
        if self.trainer.checkpoint_every:
            return done % self.trainer.checkpoint_every == 0
        return bool(self.engine.broadcast_object(self._writer.is_due()))  # Only rank 0's clock counts.

    def _save_checkpoint(self, checkpoints: CheckpointStore, step: int, *, is_last: bool) -> None:
        self.run_on_all_ranks(self._writer.wait)
        # Each worker has cached only the errors of its own pairs.
        for worker_errors in self.engine.all_gather_object(self.reference_errors):
            self.reference_errors = {**worker_errors, **self.reference_errors}
        checkpoint = Checkpoint(
            step=step,
            lora=self.engine.lora_state(),
            adam=self.engine.adam_state(),
            reference_sha256=self.reference_sha256,
            settings_sha256=self.settings_sha256,
            seed=self.seed,
            reference_errors=dict(self.reference_errors),  # The next steps change these three during the write.
            history=list(self.history),
            unlogged=list(self.unlogged),
        )
        save = partial(checkpoints.save, checkpoint)
        self.run_on_all_ranks(lambda: self._writer.write(save, at_once=is_last) if self.engine.rank == 0 else None)

    def result(self, steps: int) -> TrainingResult:
        """Return the trained LoRA with its step count and log history."""
        return TrainingResult(self.engine.lora_state(), steps, self.history)


def _average_rows(rows: Sequence[LogRow]) -> LogRow:
    """Average each column over the steps that have it. The speed is their number divided by their total time."""
    return {
        name: (harmonic_mean if name == SPEED_COLUMN else fmean)([row[name] for row in rows if name in row])
        for name in dict.fromkeys(name for row in rows for name in row)
    }


def _make_picklable(error: Exception) -> Exception:
    """Return the error if it survives pickling, and otherwise a TrainingError with its text."""
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:
        return TrainingError(error_message(error), "see the logs of the workers")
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
    """Add noise to the latents `clean`, and return the mean squared error (B,) of the model's predicted velocity.

    `clean` and `noise` have shape (B, C, F, H, W), and `sigma` (B,) holds the noise levels.
    """
    with engine.autocast():
        velocity = backbone.predict_velocity(add_noise(clean, noise, sigma), sigma, text, guidance_scale)
    return velocity_error(velocity, velocity_target(clean, noise))


def to_device(text: TextEmbeddings, device: torch.device) -> TextEmbeddings:
    """Copy text embeddings to a device asynchronously. Their mask stays on the host, where reading it costs no wait."""
    return {name: value if name == TEXT_MASK else value.to(device, non_blocking=True) for name, value in text.items()}
