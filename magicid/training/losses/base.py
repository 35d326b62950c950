"""The interface between the training loop of preference optimization (HPO, a DPO variant) and its loss terms."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from magicid import recipe
from magicid.models.backbones.base import VideoBackbone
from magicid.training.engine import Engine
from magicid.training.loop import LogRow, Progress


@dataclass(frozen=True)
class TrainingContext:
    """The model and the settings with which all terms compute their gradients.

    Attributes:
        guidance_scale: the guidance scale with which the clips were sampled, for models that take it as an input.
        error_scale: the factor for weights of squared velocity errors, whose size depends on the model. It follows
            from `hpo.error_level`.
    """

    engine: Engine
    backbone: VideoBackbone
    settings: recipe.Hpo
    trainer: recipe.Trainer
    guidance_scale: float
    error_scale: float = 1.0


class LossTerm(Protocol):
    """A part of the objective that draws its own batches."""

    @property
    def every(self) -> int:
        """The interval of the steps in which the term applies."""

    @property
    def norm_column(self) -> str:
        """The log column for the norm of the term's gradient."""

    def accumulate(self, context: TrainingContext, progress: Progress, number: int) -> LogRow:
        """Add the gradient of the term's batch `number` to the engine, and return this worker's sums of its metrics."""

    def derived_metrics(self, means: LogRow) -> LogRow:
        """Return further log columns, given the metrics' means over all workers."""

    def may_be_flat(self, means: LogRow) -> bool:
        """Return whether a gradient of zero is plausible with these metrics, and thus no sign of a detached adapter."""
