"""The training loop of Hybrid Preference Optimization (HPO), a variant of Diffusion-DPO.

HPO moves the trained LoRA (the policy) toward the winners and away from the losers of preference pairs, relative to the
frozen SFT model. The paper uses AdamW for 5000 steps.

The winner and loser of a pair share the prompt and the noise level. If they have the same shape, they also share the
noise. Each pair cycles through `hpo.noise_draws` fixed samples of noise and noise level. The frozen model's errors for
each sample are cached on first use, so only the policy runs when that sample comes up again.

A step can also apply the face-identity loss (`training.likeness`) and the hold loss (`training.hold`) to a batch of the
SFT adapter's clips. The first improves likeness, and the second restores motion. Both use only a clip's first frames,
so they cost much less than the pairs, which then train only on one of `hpo.pair_every` steps.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from magicid import recipe
from magicid.backbones.base import TextEmbeddings, VideoBackbone, stack_text
from magicid.recipe.hashing import Hash
from magicid.storage import sha256_json
from magicid.training.checkpoint import CheckpointStore, ReferenceErrors
from magicid.training.engine import Engine
from magicid.training.hold import Hold, PromptedClip, hold_gradients
from magicid.training.likeness import Followed, levels_with_faces, likeness_gradients, with_decodable_faces
from magicid.training.loop import (
    SPEED_COLUMN,
    LogRow,
    Progress,
    TrainingResult,
    noise_levels,
    to_device,
    velocity_errors,
)
from magicid.training.lora import REFERENCE, LoraState, state_sha256
from magicid.training.loss import HpoLoss, hpo_loss_from_errors
from magicid.training.pairs import PairOrder, PairTensors, Visit, draw_number, draws, visits_of_step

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
# Also logged with the face-identity loss: the face cosine and the hold loss.
FOLLOWED = ("likeness", "held")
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
    def apart(self) -> bool:
        """Whether winners and losers differ in shape and need separate forward passes."""
        return self.loser_noise is not None


def train_hpo(
    engine: Engine,
    backbone: VideoBackbone,
    pairs: Pairs,
    reference: LoraState,
    settings: recipe.Hpo,
    trainer: recipe.Trainer,
    guidance_scale: float,
    checkpoints: CheckpointStore | None = None,
    *,
    followed: Followed | None = None,
    hold: Hold | None = None,
    on_log: Callable[[LogRow], None] = lambda row: None,
    on_step: Callable[[int], None] = lambda step: None,
    validate: Callable[[int], None] = lambda step: None,
) -> TrainingResult:
    """Train a LoRA on preference pairs with HPO. The SFT LoRA is both its starting point and the frozen reference.

    All workers must call this function with the same arguments. Up to rounding, the result does not depend on the
    number of workers.

    Args:
        reference: the SFT LoRA. Checkpoints record its hash.
        guidance_scale: the guidance scale with which the pairs' clips were sampled. Only models that take it as an
            input use it.
        followed: the inputs of the face-identity loss, if `settings.likeness` is set.
        hold: the inputs of the hold loss, if `settings.motion_guidance` is set. That loss then also applies where the
            face-identity loss cannot, such as in a high-noise expert.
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
    hold = hold if settings.hold else None  # Without a weight, that loss cannot stabilize the pairs.
    order = PairOrder(pairs.kinds, settings.batch_size, settings.static_share, settings.seed)
    progress = Progress(
        engine,
        checkpoints,
        trainer,
        settings.seed,
        settings_sha256=_settings_sha256(settings, trainer, guidance_scale, pairs, followed, hold),
        reference_sha256=state_sha256(reference),
    )
    engine.set_reference(reference)
    start = progress.begin(
        reference,
        learning_rate=settings.learning_rate,
        weight_decay=settings.weight_decay,
        max_grad_norm=settings.max_grad_norm,
    )

    def shapes(visit: Visit) -> object:
        pair = pairs[visit.pair_id]
        return pair.winner.shape, pair.loser.shape

    short_of_memory = trainer.gradient_checkpointing

    def micro_batches(number: int) -> Iterator[tuple[PairBatch, tuple[Tensor, Tensor]]]:
        """Yield this worker's part of a batch of pairs, with the reference's errors on the winners and losers."""
        for part in progress.together(partial(progress.shares, order.batch(number), shapes)):
            batch = progress.together(partial(load_batch, engine, pairs, part, settings, trainer))
            kept = progress.reference_errors
            yield (
                batch,
                reference_errors(engine, backbone, batch, guidance_scale, kept, short_of_memory=short_of_memory),
            )

    if settings.error_level:
        settings = _rescaled(settings, _error_level(engine, micro_batches, settings.batch_size))
    levels = levels_with_faces(trainer) if followed else None
    followed = progress.together(partial(with_decodable_faces, followed)) if followed and levels else None
    source = followed or hold
    own_clips: dict[str, PromptedClip] = progress.together(partial(dict, source.clips)) if source else {}
    own_columns = FOLLOWED if followed else FOLLOWED[1:] if hold else ()
    pairs_only_factor = settings.pairs_only_rate_factor if settings.likeness and not own_clips else 1.0
    pair_every = settings.pair_every if own_clips else 1

    def train_on_pairs(number: int) -> Tensor:
        """Accumulate the gradient of a batch of pairs, and return this worker's sums of the `LOGGED` columns."""
        sums = torch.zeros(len(LOGGED), dtype=torch.float64)
        for batch, cached_errors in micro_batches(number):
            loss = pair_gradients(
                engine, backbone, batch, cached_errors, settings, guidance_scale, short_of_memory=short_of_memory
            )
            sums += _weighted_log_sums(loss, batch.weights)
            if not settings.noise_draws:
                progress.reference_errors.clear()  # Fresh draws are never repeated, so the cache is useless.
        return sums

    def train_on_own_clips(step: int) -> Tensor:
        """Accumulate the gradient of a step's single clips, and return this worker's sums of `own_columns`."""
        sums = torch.zeros(len(own_columns), dtype=torch.float64)
        visits = visits_of_step(list(own_clips), settings.batch_size, settings.seed, step)
        for part in progress.shares(visits, lambda visit: own_clips[visit.pair_id].latents.shape):
            if followed and levels:
                weight = hold.motion_weight if hold else 0.0
                sums += likeness_gradients(
                    engine, backbone, followed, part, settings, levels, trainer.shift, guidance_scale, weight
                )
            elif hold:
                sums += hold_gradients(engine, backbone, hold, part, settings, trainer, guidance_scale)
        return sums

    for step in range(start, settings.steps):
        started, has_pairs = time.perf_counter(), step % pair_every == 0
        sums = [train_on_pairs(step // pair_every)] if has_pairs else []
        pair_gradient = engine.mean_gradient(engine.device)
        norms = {"pair_gradient_norm": float(pair_gradient.norm())} if has_pairs else {}
        if own_clips:
            sums.append(train_on_own_clips(step))
            norms["face_gradient_norm"] = float(torch.dist(engine.mean_gradient(engine.device), pair_gradient))
        del pair_gradient  # The memory estimate allows for three gradients, and the next pair needs all of them.
        means = progress.agree(torch.cat(sums) / settings.batch_size, step)
        row = dict(zip(LOGGED + own_columns if has_pairs else own_columns, means.tolist())) | norms
        if has_pairs:
            row["saturated"] = float(row["gradient_factor"] < _LOGGED_AS_SATURATED)
        # The hold loss alone has no gradient while the adapter's prediction rounds to its target.
        may_be_flat = row["gradient_factor"] < _UNDERFLOW if has_pairs else not followed
        norm = engine.step(pairs_only_factor * rate_factor(settings, step), saturated=may_be_flat)
        row |= {"gradient_norm": norm, SPEED_COLUMN: 1 / (time.perf_counter() - started)}
        # Validate before checkpointing, so that a checkpoint implies a finished validation. Every training draw has its
        # own generator, so random numbers used in validation do not affect the training.
        if settings.validate_every and (step + 1) % settings.validate_every == 0:
            with torch.no_grad():
                progress.together(partial(validate, step + 1))
        progress.after_step(step + 1, settings.steps, row, on_log)
        on_step(step + 1)
    return progress.result(settings.steps)


def _error_level(
    engine: Engine, micro_batches: Callable[[int], Iterator[tuple[PairBatch, tuple[Tensor, Tensor]]]], batch_size: int
) -> float:
    """Return the reference model's mean error on the winners of the first steps, which cache and reuse these errors."""
    steps = math.ceil(_MEASURED_PAIRS / batch_size)
    total = torch.zeros(1, dtype=torch.float64)
    for step in range(steps):
        for batch, (winner, _) in micro_batches(step):
            total += float((winner.double() * batch.weights).sum())
    return float(engine.sum_over_examples(total)) / (steps * batch_size)


def _rescaled(settings: recipe.Hpo, error_level: float) -> recipe.Hpo:
    """Return the settings with `beta` and `hold` converted from `settings.error_level` to the measured level.

    Both multiply squared velocity errors, whose size depends on the model and on the scale of its latents.
    """
    factor = settings.error_level / error_level
    return settings.model_copy(update={"beta": settings.beta * factor, "hold": settings.hold * factor})


def rate_factor(settings: recipe.Hpo, step: int) -> float:
    """Return the learning-rate multiplier of a step (counted from 0).

    It falls linearly toward 0 over the last `settings.decay` fraction of the steps.
    """
    decay_steps = settings.decay * settings.steps
    return min(1.0, (settings.steps - step) / decay_steps) if decay_steps else 1.0


def load_batch(
    engine: Engine, pairs: Pairs, part: list[tuple[Visit, float]], settings: recipe.Hpo, trainer: recipe.Trainer
) -> PairBatch:
    """Load a micro-batch of pairs, sample their noise, and move them to the engine's device.

    `part` lists the pairs to load, each with its loss weight. The weight is 0 for repeats that only pad the batch.
    """
    loaded, device = [pairs[visit.pair_id] for visit, _ in part], engine.device
    keys = [(visit.pair_id, draw_number(visit.number, settings.noise_draws)) for visit, _ in part]
    levels = (trainer.shift, trainer.noise_range)
    drawn, loser_noise = draws(settings.seed, keys, loaded[0].winner.shape, *levels), None
    if loaded[0].loser.shape != loaded[0].winner.shape:
        loser_noise = draws(settings.seed, keys, loaded[0].loser.shape, *levels).noise.to(device)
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


def reference_errors(
    engine: Engine,
    backbone: VideoBackbone,
    batch: PairBatch,
    guidance_scale: float,
    kept: ReferenceErrors,
    *,
    short_of_memory: bool = False,
) -> tuple[Tensor, Tensor]:
    """Return the frozen reference model's velocity errors on a batch's winners (B,) and losers (B,).

    `kept` is the cache of these errors. Errors that it lacks are computed and added to it.

    If any worker has a cache miss, all workers run the same number of forward passes, as ZeRO-3 requires.

    Args:
        short_of_memory: whether winners and losers run in separate forward passes. Pass the same value as to
            `pair_gradients`. Rounding errors depend on how clips are batched, and the loss's large beta would amplify
            any difference between reference and policy into a random preference.
    """
    # Errors from one batch layout, such as those in an older checkpoint, are not valid for the other layout.
    keys = [f"{key}/alone" for key in batch.keys] if short_of_memory else batch.keys
    if engine.token_ranks > 1:  # Each way of splitting the tokens also rounds differently.
        keys = [f"{key}/{engine.token_ranks} ranks" for key in keys]
    flags = [float(any(key not in kept for key in keys)), float(short_of_memory or batch.apart)]
    missing, apart = (engine.sum_over_workers(torch.tensor(flags)) > 0).tolist()
    if missing:
        with engine.frozen(REFERENCE):
            winner, loser = _both_errors(engine, backbone, batch, guidance_scale, apart=apart)
        for key, *both in zip(keys, winner.tolist(), loser.tolist()):
            kept.setdefault(key, (both[0], both[1]))
    values = torch.tensor([kept[key] for key in keys], device=engine.device)
    return values[:, 0], values[:, 1]


def pair_gradients(
    engine: Engine,
    backbone: VideoBackbone,
    batch: PairBatch,
    reference: tuple[Tensor, Tensor],
    settings: recipe.Hpo,
    guidance_scale: float,
    *,
    short_of_memory: bool,
) -> HpoLoss:
    """Accumulate the gradient of a micro-batch of pairs in the engine, and return its HPO loss.

    The objective is HPO loss + anchor * beta * (the policy's error on the winner), with anchor and beta from
    `settings`. `reference` holds the frozen reference model's errors on the winners and on the losers.

    With `short_of_memory`, the batch must hold one pair. Winner and loser are then differentiated one after the other,
    so that only one clip's activations are in memory at a time. By the chain rule, the gradients of their errors are
    weighted afterwards with the objective's slopes, which autograd derives from the two errors alone.
    """
    scale = engine.world_size / settings.batch_size

    def objective(winner: Tensor, loser: Tensor) -> tuple[Tensor, HpoLoss]:
        loss = hpo_loss_from_errors(winner, loser, *reference, beta=settings.beta)
        return ((loss.per_pair + settings.anchor * settings.beta * winner) * batch.weights).sum(), loss

    if not short_of_memory:
        total, loss = objective(*_both_errors(engine, backbone, batch, guidance_scale, apart=batch.apart))
        engine.backward(total, scale)
        return loss
    errors, gradients = [], []
    for is_winner in (True, False):
        error = _error(engine, backbone, batch, guidance_scale, winner=is_winner)
        gradients.append(engine.gradients(error.sum()))
        errors.append(error.detach().requires_grad_())
    total, loss = objective(*errors)
    slopes = torch.cat(torch.autograd.grad(total, errors, materialize_grads=True)).tolist()
    for error_gradients, slope in zip(gradients, slopes, strict=True):
        engine.accumulate(error_gradients, scale * slope)
    return loss


def _error(engine: Engine, backbone: VideoBackbone, batch: PairBatch, guidance_scale: float, *, winner: bool) -> Tensor:
    """Return the velocity errors (B,) of the winners or of the losers under the active adapter."""
    clean, noise = batch.winner, batch.noise
    if not winner:
        clean, noise = batch.loser, batch.noise if batch.loser_noise is None else batch.loser_noise
    return velocity_errors(engine, backbone, clean, noise, batch.sigma, batch.text, guidance_scale)


def _both_errors(
    engine: Engine, backbone: VideoBackbone, batch: PairBatch, guidance_scale: float, *, apart: bool
) -> tuple[Tensor, Tensor]:
    """Return the velocity errors (B,) of the winners and of the losers under the active adapter.

    Winners and losers run together in one forward pass, or in two separate passes if `apart` is set.
    """
    if apart:
        winner, loser = (_error(engine, backbone, batch, guidance_scale, winner=side) for side in (True, False))
        return winner, loser
    clean, noise = torch.cat([batch.winner, batch.loser]), torch.cat([batch.noise, batch.noise])
    sigma, text = torch.cat([batch.sigma, batch.sigma]), stack_text([batch.text, batch.text])
    both = velocity_errors(engine, backbone, clean, noise, sigma, text, guidance_scale)
    winner, loser = both.split(len(batch.keys))
    return winner, loser


def _weighted_log_sums(loss: HpoLoss, weights: Tensor) -> Tensor:
    """Return each logged metric (`LOGGED`) as a weighted sum over a micro-batch's pairs, in float64 on the CPU."""
    columns = [loss.per_pair if name == "loss" else getattr(loss, name) for name in LOGGED]
    return (torch.stack([column.detach().double() for column in columns]) * weights.double()).sum(1).cpu()


def _settings_sha256(
    settings: recipe.Hpo,
    trainer: recipe.Trainer,
    guidance_scale: float,
    pairs: Pairs,
    followed: Followed | None,
    hold: Hold | None = None,
) -> str:
    return sha256_json(
        {
            "hpo": settings.hashed(Hash.CHECKPOINT),
            **noise_levels(trainer),
            "guidance_scale": guidance_scale,
            "pairs": pairs.sha256,
            **({"followed": list(followed.clips)} if followed else {}),
            **({"hold": [list(hold.clips), hold.motion_weight]} if hold else {}),
        }
    )
