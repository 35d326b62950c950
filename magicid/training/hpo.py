"""The training loop of Hybrid Preference Optimization (HPO), a variant of Diffusion-DPO.

Each step adds up the gradients of the loss terms that are due (`magicid.training.losses`), and updates the trained LoRA
(the policy). The paper has only the preference loss, and uses AdamW for 5000 steps. magicid adds losses on single clips
(`losses/registry.py`), which use only a clip's first frames and so cost much less than the pairs. If any of them
applies, the pairs train only once every `hpo.pair_every` steps.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import torch

from magicid import recipe
from magicid.method.pair_kinds import REWARD_PAIR
from magicid.recipe.hashing import Hash
from magicid.storage import sha256_json
from magicid.training.checkpoint import CheckpointStore
from magicid.training.loop import SPEED_COLUMN, LogRow, Progress, TrainingResult, hashed_noise_settings
from magicid.training.lora import LoraState, state_sha256
from magicid.training.losses.base import LossTerm, TrainingContext
from magicid.training.losses.preference import Pairs, PreferenceLoss
from magicid.training.losses.reward_preference import RewardPreferenceLoss
from magicid.training.objective import Objective
from magicid.training.pairs import PairOrder

__all__ = ["Pairs", "optimize", "rate_factor"]


def optimize(
    context: TrainingContext,
    objective: Objective,
    reference: LoraState,
    checkpoints: CheckpointStore | None = None,
    *,
    on_log: Callable[[LogRow], None] = lambda row: None,
    on_step: Callable[[int], None] = lambda step: None,
    validate: Callable[[int], None] = lambda step: None,
) -> TrainingResult:
    """Train a LoRA for one HPO round. `reference` is both its starting point and the frozen reference.

    All workers must call this function with the same arguments. Up to rounding, the result does not depend on the
    number of workers.

    Args:
        objective: the result of `build_objective`.
        reference: the SFT LoRA, the previous round's LoRA or a published one. Checkpoints record its hash.
        on_log: called on rank 0 with a log row every `trainer.log_every` steps.
        on_step: called on every worker after each step, with the number of steps done.
        validate: called on every worker every `settings.validate_every` steps, before that step's checkpoint is saved.
            The trained LoRA is active during the call. After a crash, a call may be repeated but is never skipped.

    Raises:
        NonFiniteLossError: a loss or gradient is not finite. All workers raise it, and the last checkpoint is kept.
        ReferenceMovedError: a checkpoint was trained against a different reference.
        TrainingError: there are no pairs, a checkpoint has different settings or pairs, or no gradient reaches the
            adapter in a step.
        Exception: any error from loading a pair, `validate` or `on_log` on one worker is raised on all workers.
    """
    engine = context.engine
    settings = context.settings

    # Resume from the newest checkpoint, or start from the reference.
    order, reward_order = _pair_orders(objective.pairs.kinds, settings)
    settings_sha256 = _settings_sha256(
        settings, context.trainer, context.guidance_scale, objective.pairs, objective.hashed_inputs
    )
    progress = Progress(engine, checkpoints, context.trainer, settings.seed, settings_sha256, state_sha256(reference))
    engine.set_reference(reference)
    first_step = progress.start_or_resume(
        reference,
        learning_rate=settings.learning_rate,
        weight_decay=settings.weight_decay,
        max_grad_norm=settings.max_grad_norm,
    )

    # Choose the loss terms. Without a loss on single clips, the pairs train in every step.
    clip_losses = progress.run_on_all_ranks(objective.clip_losses.select_applicable)
    preference = PreferenceLoss(objective.pairs, order, every=settings.pair_every if clip_losses else 1)
    terms: list[LossTerm] = [preference, clip_losses] if clip_losses else [preference]
    if reward_order:
        terms.append(RewardPreferenceLoss(objective.pairs, reward_order, settings.reward_every, settings.reward_weight))
    # The face-identity loss (`likeness`) cannot apply to a high-noise expert, or if no clip shows a usable face.
    lacks_planned_clip_losses = settings.likeness and not clip_losses
    base_rate_factor = settings.pairs_only_rate_factor if lacks_planned_clip_losses else 1.0

    # Models differ in the size of their errors, so the losses are scaled to the level that the settings assume.
    if settings.error_level:
        reference_error = preference.mean_reference_error(context, progress)
        context = replace(context, error_scale=settings.error_level / reference_error)

    with progress.saving_in_background():
        for step in range(first_step, settings.steps):
            row = _take_step(context, progress, terms, step, base_rate_factor * rate_factor(settings, step))
            # Validate before checkpointing, so that a checkpoint implies a finished validation. Every training draw has
            # its own generator, so random numbers used in validation do not affect the training.
            if settings.validate_every and (step + 1) % settings.validate_every == 0:
                with torch.no_grad():
                    progress.run_on_all_ranks(partial(validate, step + 1))
            progress.log_and_checkpoint(step + 1, settings.steps, row, on_log)
            on_step(step + 1)
    return progress.result(settings.steps)


def _pair_orders(kinds: dict[str, str], settings: recipe.Hpo) -> tuple[PairOrder, PairOrder | None]:
    """Return the orders of the built-in pairs and of the reward pairs. If either is missing, one order has all."""
    order = PairOrder(kinds, settings.batch_size, settings.static_share, settings.seed)
    rewarded = {pair_id: kind for pair_id, kind in kinds.items() if kind.startswith(REWARD_PAIR)}
    built_in = {pair_id: kind for pair_id, kind in kinds.items() if pair_id not in rewarded}
    if built_in and rewarded:
        return replace(order, kinds=built_in), replace(order, kinds=rewarded)
    return order, None


def _take_step(
    context: TrainingContext, progress: Progress, terms: Sequence[LossTerm], step: int, rate: float
) -> LogRow:
    """Update the LoRA with the terms that are due, at `rate` times the learning rate, and return the log row."""
    engine = context.engine
    started = time.perf_counter()
    due_terms = [term for term in terms if step % term.every == 0]

    # Accumulate each term's gradient, and measure the norm of what it added.
    metric_sums: LogRow = {}
    term_norms = {}
    for term in due_terms:
        gradient_before = engine.mean_gradient(engine.device)
        metric_sums |= term.accumulate(context, progress, step // term.every)
        term_norms[term.norm_column] = float(torch.dist(engine.mean_gradient(engine.device), gradient_before))
        del gradient_before  # The memory estimate has no room for this copy during the update.

    # Average the metrics over the global batch. This raises an error if a loss or a gradient is not finite.
    local_sums = torch.tensor(list(metric_sums.values()), dtype=torch.float64)
    means = progress.all_reduce_metrics(local_sums / context.settings.batch_size, step)
    row = dict(zip(metric_sums, means.tolist())) | term_norms
    for term in due_terms:
        row |= term.derived_metrics(row)

    gradient_norm = engine.step(rate, saturated=all(term.may_be_flat(row) for term in due_terms))
    return row | {"gradient_norm": gradient_norm, SPEED_COLUMN: 1 / (time.perf_counter() - started)}


def rate_factor(settings: recipe.Hpo, step: int) -> float:
    """Return the learning-rate multiplier of a step (counted from 0).

    It falls linearly toward 0 over the last `settings.decay` fraction of the steps.
    """
    decay_steps = settings.decay * settings.steps
    return min(1.0, (settings.steps - step) / decay_steps) if decay_steps else 1.0


def _settings_sha256(
    settings: recipe.Hpo, trainer: recipe.Trainer, guidance_scale: float, pairs: Pairs, inputs: Mapping[str, object]
) -> str:
    return sha256_json(
        {
            "hpo": settings.hashed(Hash.CHECKPOINT),
            **hashed_noise_settings(trainer),
            "guidance_scale": guidance_scale,
            "pairs": pairs.sha256,
            **inputs,
        }
    )
