"""The DPO loss on reward pairs, whose winning clip was chosen by a user's own reward from `rewards.extra`.

These pairs have their own batches, so they take no steps from the pairs that preserve the motion. There are only a few
of them, so they train mostly at high noise. Winner and loser look alike there, and the adapter has to change what it
generates instead of recognising the two clips. A lower beta keeps the loss from saturating within a few steps.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from magicid.training.loop import LogRow, Progress
from magicid.training.losses.base import TrainingContext
from magicid.training.losses.preference import PreferenceLoss

_LOGGED = ("loss", "accuracy", "gradient_factor")


@dataclass(frozen=True)
class RewardPreferenceLoss(PreferenceLoss):
    """The loss term on reward pairs. Its log columns start with `reward_`."""

    norm_column = "reward_gradient_norm"

    def accumulate(self, context: TrainingContext, progress: Progress, number: int) -> LogRow:
        """Add the gradient of batch `number` to the engine, and return this worker's sums of the metrics."""
        hpo = context.settings
        # The adapter could memorize a few pairs with repeated noise. With 0, the other pairs' cache would be cleared.
        changes = {"noise_draws": hpo.steps * hpo.batch_size, "beta": hpo.beta * hpo.reward_beta_factor}
        trainer = context.trainer.model_copy(update={"shift": context.trainer.shift * hpo.reward_shift_factor})
        context = replace(context, settings=hpo.model_copy(update=changes), trainer=trainer)
        sums = super().accumulate(context, progress, number)
        return {f"reward_{name}": sums[name] for name in _LOGGED}

    def derived_metrics(self, means: LogRow) -> LogRow:
        """Return no further log columns."""
        return {}

    def may_be_flat(self, means: LogRow) -> bool:
        """Return whether the step's pairs are learned so well that their gradient may underflow."""
        return super().may_be_flat({name: means[f"reward_{name}"] for name in _LOGGED})
