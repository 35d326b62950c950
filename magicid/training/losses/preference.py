"""The preference loss, which moves the policy toward the winners and away from the losers of pairs.

The winner and loser of a pair share the prompt and the noise level. If they have the same shape, they also share the
noise. Each pair cycles through `hpo.noise_draws` fixed samples of noise and noise level. The frozen model's errors for
each sample are cached on first use, so only the policy runs when that sample comes up again. `magicid.training.loss`
has the formula.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from magicid import recipe
from magicid.models.backbones.base import TextEmbeddings, VideoBackbone, stack_text
from magicid.training.checkpoint import ReferenceErrors
from magicid.training.engine import Engine
from magicid.training.loop import LogRow, Progress, to_device, velocity_errors
from magicid.training.lora import REFERENCE
from magicid.training.loss import HpoLoss, hpo_loss_from_errors
from magicid.training.losses.base import TrainingContext
from magicid.training.pairs import PairOrder, PairTensors, Visit, draw_number, sample_batch_noise
from magicid.training.step_kinds import StepKind
from magicid.utils._renamed_argument import renamed_argument

LOGGED = (
    "loss",
    "inside",
    "accuracy",
    "gradient_factor",
    "policy_winner",
    "policy_loser",
    "reference_winner",
    "reference_loser",
)
_LOGGED_AS_SATURATED = 1e-3  # Below this mean gradient factor, a step's pairs teach almost nothing.
_UNDERFLOW = 1e-12  # Below this mean gradient factor all pairs are learned, and their gradient may underflow to zero.
_MEASURED_PAIRS = 32  # The number of pairs on which the reference model's error level is measured.


class Pairs(Protocol):
    """A source of preference pairs. `magicid.training.pairs.PairStore` reads them from a run directory."""

    @property
    def kinds(self) -> dict[str, str]:
        """Maps each pair id to the pair's kind, such as "P_id" (static pair) or "P_dy" (dynamic pair)."""

    @property
    def sha256(self) -> str:
        """A hash that identifies the set of pairs."""

    def __getitem__(self, pair_id: str) -> PairTensors:
        """Return the pair with this id."""


@dataclass(frozen=True)
class PairBatch:
    """A micro-batch of B pairs on the engine's device. All winners share one shape, and so do all losers."""

    keys: list[str]  # "<pair id>/<draw>"
    winner: Tensor  # (B, C, F, H, W)
    loser: Tensor  # H and W may differ from the winner's.
    noise: Tensor  # The winner's noise. The loser uses it too unless `loser_noise` is set.
    sigma: Tensor  # (B,)
    text: TextEmbeddings
    weights: Tensor  # (B,), 0 for the repeats that pad a worker's share of the batch
    loser_noise: Tensor | None = None  # Set if the loser's shape differs from the winner's.

    @property
    def shapes_differ(self) -> bool:
        """Whether winners and losers differ in shape and need separate forward passes."""
        return self.loser_noise is not None


@dataclass(frozen=True)
class PreferenceLoss:
    """The loss term on preference pairs, with the log columns `LOGGED` and `saturated`."""

    pairs: Pairs
    order: PairOrder
    every: int = 1
    weight: float = 1.0

    norm_column = "pair_gradient_norm"

    def accumulate(self, context: TrainingContext, progress: Progress, number: int) -> LogRow:
        """Add the gradient of batch `number` to the engine, and return this worker's sums of the `LOGGED` columns."""
        settings = context.settings.model_copy(update={"beta": context.settings.beta * context.error_scale})
        sums = torch.zeros(len(LOGGED), dtype=torch.float64)
        for batch, errors in self._micro_batches(context, progress, number):
            loss = accumulate_pair_gradients(
                context.engine,
                context.backbone,
                batch,
                errors,
                settings,
                context.guidance_scale,
                short_of_memory=context.trainer.gradient_checkpointing,
                weight=self.weight,
            )
            sums += _weighted_log_sums(loss, batch.weights)
            if not settings.noise_draws:
                progress.reference_errors.clear()  # Fresh draws are never repeated, so the cache is useless.
        return dict(zip(LOGGED, sums.tolist()))

    def derived_metrics(self, means: LogRow) -> LogRow:
        """Return the column `saturated`, which is 1 if the step's pairs teach almost nothing."""
        return {"saturated": float(means["gradient_factor"] < _LOGGED_AS_SATURATED)}

    def may_be_flat(self, means: LogRow) -> bool:
        """Return whether the step's pairs are learned so well that their gradient may underflow."""
        return means["gradient_factor"] < _UNDERFLOW

    def mean_reference_error(self, context: TrainingContext, progress: Progress) -> float:
        """Return the reference's mean error on the winners of the first batches, which reuse these errors later."""
        batches = math.ceil(_MEASURED_PAIRS / self.order.batch_size)
        total = torch.zeros(1, dtype=torch.float64)
        for number in range(batches):
            for batch, (winner, _) in self._micro_batches(context, progress, number):
                total += float((winner.double() * batch.weights).sum())
        return float(context.engine.sum_over_examples(total)) / (batches * self.order.batch_size)

    def _micro_batches(
        self, context: TrainingContext, progress: Progress, number: int
    ) -> Iterator[tuple[PairBatch, tuple[Tensor, Tensor]]]:
        """Yield this worker's part of a batch of pairs, with the reference's errors on the winners and losers."""
        engine = context.engine
        trainer = context.trainer
        split_batch = partial(progress.local_micro_batches, self.order.batch(number), self._shapes)
        for visits in progress.run_on_all_ranks(split_batch):
            batch = progress.run_on_all_ranks(
                partial(load_batch, engine, self.pairs, visits, context.settings, trainer)
            )
            errors = reference_errors(
                engine,
                context.backbone,
                batch,
                context.guidance_scale,
                progress.reference_errors,
                short_of_memory=trainer.gradient_checkpointing,
            )
            yield batch, errors

    def _shapes(self, visit: Visit) -> object:
        pair = self.pairs[visit.pair_id]
        return pair.winner.shape, pair.loser.shape


def load_batch(
    engine: Engine, pairs: Pairs, part: list[tuple[Visit, float]], settings: recipe.Hpo, trainer: recipe.Trainer
) -> PairBatch:
    """Load a micro-batch of pairs, sample their noise, and move them to the engine's device.

    `part` lists the pairs to load, each with its loss weight. The weight is 0 for repeats that only pad the batch.
    """
    loaded = [pairs[visit.pair_id] for visit, _ in part]
    device = engine.device
    keys = [(visit.pair_id, draw_number(visit.number, settings.noise_draws)) for visit, _ in part]
    levels = (trainer.shift, trainer.noise_range)
    drawn = sample_batch_noise(settings.seed, keys, loaded[0].winner.shape, *levels)
    loser_noise = None
    if loaded[0].loser.shape != loaded[0].winner.shape:
        loser_noise = sample_batch_noise(settings.seed, keys, loaded[0].loser.shape, *levels).noise.to(device)
    return PairBatch(
        keys=[f"{pair_id}/{number}" for pair_id, number in keys],
        winner=torch.stack([pair.winner for pair in loaded]).to(device),
        loser=torch.stack([pair.loser for pair in loaded]).to(device),
        noise=drawn.noise.to(device),
        sigma=drawn.sigma.to(device),
        text=to_device(stack_text([pair.text for pair in loaded]), device),
        weights=torch.tensor([weight for _, weight in part], device=device),
        loser_noise=loser_noise,
    )


@renamed_argument("kept", "reference_cache")
def reference_errors(
    engine: Engine,
    backbone: VideoBackbone,
    batch: PairBatch,
    guidance_scale: float,
    reference_cache: ReferenceErrors,
    *,
    short_of_memory: bool = False,
) -> tuple[Tensor, Tensor]:
    """Return the frozen reference model's velocity errors on a batch's winners (B,) and losers (B,).

    Errors that `reference_cache` lacks are computed and added to it.

    If any worker has a cache miss, all workers run the same number of forward passes, as ZeRO-3 requires.

    Args:
        short_of_memory: whether winners and losers run in separate forward passes. Pass the same value as to
            `accumulate_pair_gradients`. Rounding errors depend on how clips are batched, and the loss's large beta
            would amplify any difference between reference and policy into a random preference.
    """
    # Errors from one batch layout, such as those in an older checkpoint, are not valid for the other layout.
    keys = [f"{key}/alone" for key in batch.keys] if short_of_memory else batch.keys
    if engine.token_ranks > 1:  # Each way of splitting the tokens also rounds differently.
        keys = [f"{key}/{engine.token_ranks} ranks" for key in keys]
    if engine.blocks.is_compiled:  # So does compiled code.
        keys = [f"{key}/compiled" for key in keys]

    has_cache_miss = any(key not in reference_cache for key in keys)
    local_flags = torch.tensor([float(has_cache_miss), float(short_of_memory or batch.shapes_differ)])
    any_worker_misses, separate_passes = (engine.sum_over_workers(local_flags) > 0).tolist()
    if any_worker_misses:
        with engine.frozen_adapter(REFERENCE):
            winner, loser = _errors_of_both_sides(
                engine, backbone, batch, guidance_scale, separate_passes=separate_passes
            )
        for key, winner_error, loser_error in zip(keys, winner.tolist(), loser.tolist()):
            reference_cache.setdefault(key, (winner_error, loser_error))

    values = torch.tensor([reference_cache[key] for key in keys], device=engine.device)
    return values[:, 0], values[:, 1]


def accumulate_pair_gradients(
    engine: Engine,
    backbone: VideoBackbone,
    batch: PairBatch,
    reference: tuple[Tensor, Tensor],
    settings: recipe.Hpo,
    guidance_scale: float,
    *,
    short_of_memory: bool,
    weight: float = 1.0,
) -> HpoLoss:
    """Accumulate `weight` times the gradient of a micro-batch of pairs in the engine, and return its HPO loss.

    The objective is HPO loss + anchor * beta * (the policy's error on the winner), with anchor and beta from
    `settings`. `reference` holds the frozen reference model's errors on the winners and on the losers.

    With `short_of_memory`, the batch must hold one pair. Winner and loser are then differentiated one after the other,
    so that only one clip's activations are in memory at a time. By the chain rule, the gradients of their errors are
    weighted afterwards with the objective's slopes, which autograd derives from the two errors alone.
    """
    scale = weight * engine.world_size / settings.batch_size

    def objective(winner: Tensor, loser: Tensor) -> tuple[Tensor, HpoLoss]:
        loss = hpo_loss_from_errors(winner, loser, *reference, beta=settings.beta)
        return ((loss.per_pair + settings.anchor * settings.beta * winner) * batch.weights).sum(), loss

    if not short_of_memory:
        total, loss = objective(
            *_errors_of_both_sides(engine, backbone, batch, guidance_scale, separate_passes=batch.shapes_differ)
        )
        engine.backward(total, scale)
        return loss

    errors = []
    gradients = []
    for is_winner in (True, False):
        error = _errors_of_one_side(engine, backbone, batch, guidance_scale, winner=is_winner)
        gradients.append(engine.compute_gradients(error.sum()))
        errors.append(error.detach().requires_grad_())
    total, loss = objective(*errors)
    slopes = torch.cat(torch.autograd.grad(total, errors, materialize_grads=True)).tolist()
    for error_gradients, slope in zip(gradients, slopes, strict=True):
        engine.accumulate(error_gradients, scale * slope)
    return loss


def _errors_of_one_side(
    engine: Engine, backbone: VideoBackbone, batch: PairBatch, guidance_scale: float, *, winner: bool
) -> Tensor:
    """Return the velocity errors (B,) of the winners or of the losers under the active adapter."""
    clean = batch.winner
    noise = batch.noise
    if not winner:
        clean = batch.loser
        noise = batch.noise if batch.loser_noise is None else batch.loser_noise
    with engine.blocks.in_step(StepKind.PAIR):
        return velocity_errors(engine, backbone, clean, noise, batch.sigma, batch.text, guidance_scale)


def _errors_of_both_sides(
    engine: Engine, backbone: VideoBackbone, batch: PairBatch, guidance_scale: float, *, separate_passes: bool
) -> tuple[Tensor, Tensor]:
    """Return the velocity errors (B,) of the winners and of the losers under the active adapter.

    Winners and losers run together in one forward pass, or in two separate passes if `separate_passes` is set.
    """
    if separate_passes:
        winner, loser = (
            _errors_of_one_side(engine, backbone, batch, guidance_scale, winner=side) for side in (True, False)
        )
        return winner, loser
    clean = torch.cat([batch.winner, batch.loser])
    noise = torch.cat([batch.noise, batch.noise])
    sigma = torch.cat([batch.sigma, batch.sigma])
    text = stack_text([batch.text, batch.text])
    with engine.blocks.in_step(StepKind.PAIR):
        both = velocity_errors(engine, backbone, clean, noise, sigma, text, guidance_scale)
    winner, loser = both.split(len(batch.keys))
    return winner, loser


def _weighted_log_sums(loss: HpoLoss, weights: Tensor) -> Tensor:
    """Return each logged metric (`LOGGED`) as a weighted sum over a micro-batch's pairs, in float64 on the CPU."""
    columns = [loss.per_pair if name == "loss" else getattr(loss, name) for name in LOGGED]
    return (torch.stack([column.detach().double() for column in columns]) * weights.double()).sum(1).cpu()
